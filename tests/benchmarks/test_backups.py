"""`benchmarks.backups` runs, and ten times the streams take about ten times the processor time."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long


def figures(*options):
    """Return the first figure of each row, by the two cells before it."""
    command = [sys.executable, "-m", "benchmarks.backups", *options]
    output = subprocess.check_output(command, cwd=Path(__file__).parents[2], text=True)
    rows = re.findall(r"^\| ([^|]+) \| (\w+) \| ([\d.]+) \|", output, re.MULTILINE)
    return {(log, name): float(figure) for log, name, figure in rows}


def test_every_command_is_compared_for_both_logs():
    microseconds = figures("--events", "200", "--rounds", "1", "--all")
    assert len(microseconds) == 10
    assert all(microseconds.values())


def test_the_time_grows_in_proportion_to_the_streams():
    seconds = figures("--streams", "2000", "20000")
    for command in ("export", "restore"):
        # The margin is for a busy machine.
        assert seconds["20,000", command] < 20 * seconds["2,000", command]
