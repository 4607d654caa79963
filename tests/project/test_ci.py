"""`.ci/readme.py` finds and runs the README's commands, and no file of tests is left out of all runs."""

import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
find_command = runpy.run_path(str(ROOT / ".ci/readme.py"))["find_command"]


@pytest.mark.parametrize("name", ["demo", "test"])
def test_a_command_of_the_readme_is_the_same_on_windows(name):
    command = find_command(name, "linux")
    translated = command.replace("python3", "python").replace("/bin/", "\\Scripts\\").replace("'", '"')
    assert find_command(name, "win32") == translated


def run_script(folder, readme):
    (folder / ".ci").mkdir()
    (folder / "docs").mkdir()
    for page in ("README.md", "docs/installation.md"):
        (folder / page).write_text(readme)
    script = shutil.copy(ROOT / ".ci/readme.py", folder / ".ci")
    return subprocess.run([sys.executable, script, "demo"], capture_output=True, text=True, check=False)


def test_the_script_fails_if_the_command_fails(tmp_path):
    blocks = [f"<!-- the demo command{system} -->\n```sh\nexit 7 && exit 0\n```\n" for system in ("", " on Windows")]
    assert run_script(tmp_path, "".join(blocks)).returncode == 7


def test_the_script_fails_if_the_command_is_missing(tmp_path):
    result = run_script(tmp_path, "```sh\nexit 0\n```\n")
    assert (result.returncode, "after <!-- the demo command" in result.stderr) == (1, True)


def test_a_file_of_tests_that_pytest_does_not_find_has_a_session():
    defines_tests = re.compile(r"^((async )?def test_|class Test[A-Z])", re.MULTILINE).search
    others = [path for path in (ROOT / "tests").rglob("*.py") if not path.name.startswith("test_")]
    hidden = {path.relative_to(ROOT).as_posix() for path in others if defines_tests(path.read_text("utf-8"))}
    sessions = (ROOT / "noxfile.py").read_text("utf-8")
    assert hidden == set(re.findall(r'"pytest", .*"-m", "", "(tests/\S+\.py)"', sessions))
