import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.cases import WORKS
from tests.support.postgres import postgres

__all__ = ["postgres"]

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]


def test_every_case_runs_and_is_reported(tmp_path):
    # Says that the benchmarks still run, nothing of how fast: a loaded machine must not fail the tests.
    command = [sys.executable, "-m", "benchmarks", "--quick", "--rounds", "1", "--json", str(tmp_path / "bench.json")]

    subprocess.run(command, cwd=ROOT, check=True, capture_output=True)

    results = json.loads((tmp_path / "bench.json").read_text())["results"]
    assert len(results) == sum(len(work.ways) for work in WORKS)
    assert all(result["ratio"] > 0 for result in results)


@pytest.mark.postgres
@pytest.mark.usefixtures("postgres")
def test_deadlines_are_measured():
    command = [sys.executable, "-m", "benchmarks.deadlines", "--due=20", "--waiting=10", "--rounds=1"]
    assert "| TCP | SQLite |" in subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout
