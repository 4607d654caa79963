"""The hosted CI runs the README's commands, on the Pythons that pyproject.toml names."""

import json
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
WORKFLOW = (ROOT / ".github/workflows/ci.yml").read_text("utf-8")
PYTHONS = re.findall(r'Python :: (3\.\d+)"', (ROOT / "pyproject.toml").read_text("utf-8"))
find_command = runpy.run_path(str(ROOT / ".ci/readme.py"))["find_command"]


def test_every_supported_python_is_tested():
    assert f"python: {json.dumps(PYTHONS)}\n" in WORKFLOW
    # `nox -s newest` asks for the newest Python, and the long sessions for the oldest.
    assert re.findall(r'python-version: "(.+)"', WORKFLOW) == [PYTHONS[0], PYTHONS[0], PYTHONS[-1], PYTHONS[0]]


def test_pull_requests_get_all_checks_and_the_long_tests_run_weekly():
    jobs = dict(re.findall(r"^  (\w+):\n((?:    .*\n)+)", WORKFLOW.partition("jobs:")[2], re.MULTILINE))
    assert "  pull_request:\n" in WORKFLOW
    assert "- run: .ci/run\n" in jobs["checks"]
    assert "if:" not in jobs["checks"]
    assert "github.event_name == 'schedule'" in jobs["long"]
    sessions = re.search(r"session: \[(.*)\]", jobs["long"])[1].split(", ")
    assert {"long", "postgres"} <= set(sessions)
    noxfile = (ROOT / "noxfile.py").read_text("utf-8")
    assert [name for name in sessions if f"def {name.replace('-', '_')}(" not in noxfile] == []


@pytest.mark.parametrize(("name", "end"), [("demo", "trio-extreme demo"), ("test", "-m pytest -n 2")])
def test_a_command_of_the_readme_is_run_and_is_the_same_on_windows(name, end):
    assert f"- run: python .ci/readme.py {name}\n" in WORKFLOW
    command = find_command(name, "linux")
    assert command.endswith(end)
    translated = command.replace("python3", "python").replace("/bin/", "\\Scripts\\").replace("'", '"')
    assert find_command(name, "win32") == translated


def run_script(folder, readme):
    (folder / ".ci").mkdir()
    (folder / "README.md").write_text(readme)
    script = shutil.copy(ROOT / ".ci/readme.py", folder / ".ci")
    return subprocess.run([sys.executable, script, "demo"], capture_output=True, text=True, check=False)


def test_the_script_fails_if_the_command_fails(tmp_path):
    blocks = [f"<!-- the demo command{system} -->\n```sh\nexit 7 && exit 0\n```\n" for system in ("", " on Windows")]
    assert run_script(tmp_path, "".join(blocks)).returncode == 7


def test_the_script_fails_if_the_command_is_missing(tmp_path):
    result = run_script(tmp_path, "```sh\nexit 0\n```\n")
    assert (result.returncode, "after <!-- the demo command" in result.stderr) == (1, True)
