"""Ten times the streams take about ten times the processor time."""

import re
import subprocess
import sys

import pytest

from benchmarks.publish import ROOT


@pytest.mark.long
def test_the_time_grows_in_proportion_to_the_streams():
    command = [sys.executable, "-m", "benchmarks.backups", "--streams", "2000", "20000"]
    output = subprocess.check_output(command, cwd=ROOT, text=True)
    for name in ("import", "export", "import --restore", "copy"):
        few, many = map(float, re.findall(rf"`{name}` \| ([\d.]+) \|", output))
        # The margin is for a busy machine.
        assert many < 20 * few
