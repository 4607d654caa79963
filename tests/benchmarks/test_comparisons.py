"""The comparisons with other clients and with the last release run."""

import subprocess
import sys

import pytest

from benchmarks.publish import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.mark.parametrize(
    ("module", "counts"),
    [("defaults", [5, 13, 11, 7]), ("whole_service", [17]), ("releases", [12]), ("short_streams", [6])],
)
def test_each_work_fills_a_row(module, counts):
    command = [sys.executable, "-m", f"benchmarks.{module}", "--rounds=1"]
    tables = subprocess.check_output(command, cwd=ROOT).split(b"\n\n")
    for (header, _, *rows), count in zip(map(bytes.splitlines, tables), counts, strict=True):
        assert [row.count(b"|") for row in rows] == [header.count(b"|")] * count
