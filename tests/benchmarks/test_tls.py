"""`benchmarks.tls` runs, and TLS does not double the processor time."""

import re
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.long
def test_tls_costs_little_processor_time():
    command = [sys.executable, "-m", "benchmarks.tls"]
    output = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=True).stdout
    ratios = list(map(float, re.findall(r"\| ([\d.]+) \(", output)))
    assert len(ratios) == 4
    # The target is 1.3, and a shared machine moves the median of a run by up to a fifth.
    assert max(ratios) <= 1.6
