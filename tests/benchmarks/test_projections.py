"""The targets of `benchmarks.projections`, with a tenth of its events."""

import re
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.long
def test_counting_keeps_up_with_by_category_in_level_memory():
    command = [sys.executable, "-m", "benchmarks.projections", "--events", "10000", "--rounds", "1"]
    output = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=True).stdout
    ratios = [float(ratio) for ratio in re.findall(r"([\d.]+) \([^)]*\) \|$", output, re.MULTILINE)]
    assert len(ratios) == 2
    assert max(ratios) <= 3
    small, large = map(int, re.findall(r"(\d+) MiB", output))
    assert large <= 1.5 * small
