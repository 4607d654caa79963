"""The parts of `--part` contain each test once."""

import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
def test_the_parts_fit_together_although_tests_are_added(tmp_path):
    def collect(part, numbers, code=pytest.ExitCode.OK):
        (tmp_path / "test_it.py").write_text("".join(f"def test_{number}(): pass\n" for number in numbers), "utf-8")
        command = [sys.executable, "-m", "pytest", "-p", "tests.support.part_option", f"--part={part}", "--co", "-q"]
        environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == code, done.stderr
        return {int(line.rpartition("_")[2]) for line in done.stdout.splitlines() if "::" in line}

    first = collect("1/2", range(1, 40))
    second = collect("2/2", range(40)) - {0}
    assert sorted([*first, *second]) == list(range(1, 40))
    collect("3/2", range(40), pytest.ExitCode.USAGE_ERROR)
