"""Every test belongs to `.ci/run` or to a release check: `nox -s selections`.

The real script and the real sessions run with stand-ins, which record the commands instead of executing them.
"""

import json
import re
import runpy
import shutil
import subprocess
import sys
import tomllib
from collections import Counter
from pathlib import Path
from unittest.mock import MagicMock, patch

import pytest

from tests.project.selections import parse
from tests.support.systems import needs_sh

ROOT = Path(__file__).parents[2]
RELEASE = runpy.run_path(str(ROOT / ".ci/release.py"))
RECORDER = """#!/bin/sh
if [ "$2" = pytest ]; then
    shift 2
    printf '%s\\t' "$@" >>commands
    echo >>commands
fi
"""

pytestmark = [pytest.mark.long, needs_sh]


@pytest.fixture
def sessions(monkeypatch):
    """The function and the Python of each session, by name."""
    found = {}

    def declare(python, name=None, **options):
        def register(function):
            base = name or function.__name__
            pythons = {base: python} if isinstance(python, str) else {f"{base}-{each}": each for each in python}
            found.update({key: (function, each) for key, each in pythons.items()})

        return register

    nox = MagicMock(session=declare, parametrize=lambda *_, **__: lambda function: function)
    nox.project.load_toml = lambda path: tomllib.loads(Path(path).read_text("utf-8"))
    nox.project.python_versions.return_value = RELEASE["PYTHONS"]
    monkeypatch.chdir(ROOT)
    with patch.dict(sys.modules, nox=nox):
        runpy.run_path("noxfile.py")
    return found


def commands_of_release(sessions):
    for check in RELEASE["CHECKS"]:
        name, *arguments = RELEASE["session_of"](check)
        function, python = sessions[name]
        # These run no pytest, and need the files that their commands build.
        if name in ("dist", "extras"):
            continue
        session = MagicMock(python=python, posargs=arguments)
        session.run.return_value = "a changed file"
        session.skip.side_effect = AssertionError(f"{check} is skipped, although files have changed")
        function(session)
        yield from (call.args[1:] for call in session.run.call_args_list if call.args[0] == "pytest")


def commands_of_pull_request(folder):
    copied = [".ci/run", ".ci/readme.py", "README.md", "tests/quick.txt", "tests/released/commits.toml"]
    programs = [f".venv/bin/{name}" for name in ("python", "python3", "pip", "git", "actionlint")]
    for name in [*copied, *programs, ".ci/install-servers", ".ci/install-tools", ".ci/check-new-files"]:
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text((ROOT / name).read_text("utf-8") if name in copied else RECORDER, "utf-8")
        path.chmod(0o755)
    # It runs .ci/readme.py, but creates no environment.
    (folder / ".venv/bin/python3").write_text(f'#!/bin/sh\n[ "$1" = -m ] || exec "{sys.executable}" "$@"\n', "utf-8")
    subprocess.run([shutil.which("sh"), "-c", 'PATH="$PWD/.venv/bin:$PATH" .ci/run'], cwd=folder, check=True)
    commands = [line.split("\t")[:-1] for line in (folder / "commands").read_text("utf-8").splitlines()]
    # That option runs variants of the tests, which do not replace them.
    return [command for command in commands if "--cluster" not in command]


def collect(commands, folder):
    path = folder / "selections.json"
    path.write_text(json.dumps(commands), "utf-8")
    options = ["--collect-only", "-qq", "-m", "", "-p", "tests.project.selections", f"--selections={path}"]
    subprocess.run([sys.executable, "-m", "pytest", *options], cwd=ROOT, check=True)
    return json.loads(path.read_text("utf-8"))


def test_every_test_is_run_and_no_long_test_twice(sessions, tmp_path):
    pull_request = commands_of_pull_request(tmp_path)
    commands = [*pull_request, *commands_of_release(sessions)]
    short, long, *selected = collect([["-m", "not long"], ["-m", "long"], *commands], tmp_path)
    assert short
    assert long
    assert set(short).difference(*selected[: len(pull_request)]) == set()
    runs = Counter(test for tests in selected for test in tests)
    assert {test: runs[test] for test in long if runs[test] != 1} == {}

    # pytest collects a file with another name only if a command names it.
    files = {path.as_posix() for path in Path("tests").rglob("*.py") if defines_tests(path)}
    collected = {test.partition("::")[0] for test in short + long}
    unfiltered = [each for each in map(parse, commands) if (each.markexpr, each.keyword, each.part) == ("", "", None)]
    assert files.difference(collected, *(each.paths for each in unfiltered)) == set()


def defines_tests(path):
    return re.search(r"^((async )?def test_|class Test[A-Z])", path.read_text("utf-8"), re.MULTILINE)
