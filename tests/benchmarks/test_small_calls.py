"""The benchmarks of small calls run. Each of their works checks the events that it receives."""

import subprocess
import sys

import pytest

pytest.importorskip("kurrentdbclient", reason="it needs a newer protobuf than `nox -s lowest` installs")

from benchmarks.publish import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.mark.parametrize(("module", "count"), [("small_calls", 6), ("short_streams", 6)])
def test_each_work_fills_a_row(module, count):
    command = [sys.executable, "-m", f"benchmarks.{module}", "--rounds=1"]
    header, _, *rows = subprocess.check_output(command, cwd=ROOT).splitlines()
    assert [row.count(b"|") for row in rows] == [header.count(b"|")] * count
