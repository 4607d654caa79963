"""The targets of `benchmarks.typed`."""

import re
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.long
def test_typed_events_cost_little_more_than_pydantic():
    command = [sys.executable, "-m", "benchmarks.typed"]
    output = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=True).stdout
    quoted, bare, defaults, *others = map(float, re.findall(r"([\d.]+) \|$", output, re.MULTILINE))
    assert quoted <= 2
    assert defaults <= 1.3
    assert len(others) == 5
    assert max(bare, *others) <= 5
