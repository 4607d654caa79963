"""`.ci/readme.py` finds and runs the README's commands."""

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
