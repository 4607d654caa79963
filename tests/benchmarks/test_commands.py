"""The targets of `benchmarks.commands`."""

import re
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.long
def test_a_long_stream_costs_little_more_and_turns_beat_conflicts():
    command = [sys.executable, "-m", "benchmarks.commands", "--rounds", "3"]
    output = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=True).stdout
    long, cached, uncached, large, _, immutable, snapshot = map(
        float, re.findall(r"([\d.]+) \([^)]*\) \|$", output, re.MULTILINE)
    )
    assert long <= 1.5
    assert large <= 1.5
    assert immutable <= 0.25
    assert snapshot <= 0.03
    assert min(cached, uncached) >= 5
