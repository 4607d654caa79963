"""Follows the README and the tutorial in a clone, with only the packages that they tell the reader to install."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from importlib.metadata import distribution

import pytest
from packaging.requirements import Requirement

from tests.support.pages import ROOT, read_page
from tests.support.systems import needs_symlinks

pytestmark = [pytest.mark.slow, needs_symlinks]

README = (ROOT / "README.md").read_text("utf-8")


def blocks(text, kind):
    return re.findall(rf"^```{kind}\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)


def install(requirement, folder):
    """Link an installed package and its dependencies into a folder. Unlike pip, this needs no network."""
    package = distribution(requirement.name)
    for name in {file.parts[0] for file in package.files} - {"..", "__pycache__"}:
        if not (folder / name).exists():
            (folder / name).symlink_to(package.locate_file(name))
    for needed in map(Requirement, package.requires or []):
        if not needed.marker or any(needed.marker.evaluate({"extra": extra}) for extra in ["", *requirement.extras]):
            install(needed, folder)


@pytest.fixture
def clone(tmp_path):
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    for name in ("trio_extreme", "_trio_extreme_pytest.py", "tests"):
        (tmp_path / name).symlink_to(ROOT / name)
    return tmp_path


def run_as_reader(clone, text, *arguments):
    """Follow each `pip install` in the prose of `text`, and return the output of Python with these arguments."""
    for line in re.findall(r"pip install ([^`\n]+)`", text):
        for word in shlex.split(line):
            # A path stands for the installation in another project.
            if not word.startswith(("-", "/")):
                install(Requirement(re.sub(r"^\.", "trio-extreme", word)), clone)
    # Without site-packages and PYTHONPATH, Python finds only what is in the folder.
    command = [sys.executable, "-S", "-E", *arguments]
    ended = subprocess.run(command, cwd=clone, capture_output=True, text=True, check=False, timeout=100)
    assert (ended.returncode, ended.stderr) == (0, ""), ended.stdout
    return ended.stdout


def test_the_first_program_needs_only_the_top_of_the_readme(clone):
    top = README.partition("\n## ")[0]
    (program,) = blocks(top, "python")
    (clone / "people.py").write_text(program, "utf-8")
    assert [run_as_reader(clone, top, "people.py")] == blocks(top, "text")


def test_the_first_test_passes(clone):
    (test,) = [block for block in blocks(README, "python") if "def test_" in block]
    (clone / "test_people.py").write_text(test, "utf-8")
    assert " 1 passed in " in run_as_reader(clone, README, "-m", "pytest", "test_people.py")


def test_the_programs_of_the_tutorial_pass_mypy(tmp_path):
    pytest.importorskip("mypy", reason="it is in the group `check`")
    for name, source in zip(["shop.py", "report.py"], blocks(read_page("tutorial"), "python"), strict=False):
        (tmp_path / name).write_text(source, "utf-8")
    command = [sys.executable, "-m", "mypy", "--follow-imports=silent", "report.py"]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout


def test_the_tests_of_the_tutorial_pass(clone):
    tutorial = read_page("tutorial")
    name = None
    for prose, source in re.findall(r"(.*?)^```python\n(.*?)^```$", tutorial, re.DOTALL | re.MULTILINE):
        introduction = prose.strip().rpartition("\n\n")[2]
        name = [*re.findall(r"`(\w+\.py)`", introduction), name][0]
        with (clone / name).open("a", encoding="utf-8") as file:
            file.write(source)
    output = run_as_reader(clone, tutorial, "-m", "pytest", *(file.name for file in clone.glob("test_*.py")))
    assert f" {tutorial.count('def test_')} passed in " in output
