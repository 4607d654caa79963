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


def test_appends_to_a_file_are_measured(tmp_path):
    command = [sys.executable, "-m", "benchmarks.persist", "--rounds=1", "--batches=20", f"--folder={tmp_path}"]

    ran = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True)

    assert ran.stdout.startswith("bare loop")
    assert ran.stdout.count("appends at a time") == 3
    assert not list(tmp_path.iterdir())


def test_the_node_is_measured():
    command = [sys.executable, "-m", "benchmarks.node", "--rounds=1", "--events=1000"]

    ran = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True)

    assert ran.stdout.count("events/s") == 2


@pytest.mark.parametrize(("option", "words"), [("--events=1000", "--keep-order"), ("--streams=100", "check: peak")])
def test_copies_are_measured(option, words):
    command = [sys.executable, "-m", "benchmarks.copying", "--rounds=1", option]
    assert words in subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout


@pytest.mark.postgres
@pytest.mark.usefixtures("postgres")
def test_deadlines_are_measured():
    command = [sys.executable, "-m", "benchmarks.deadlines", "--due=20", "--waiting=10", "--rounds=1"]
    assert "| TCP | SQLite |" in subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout


@pytest.mark.postgres
@pytest.mark.usefixtures("postgres")
def test_dead_letters_are_measured():
    command = [sys.executable, "-m", "benchmarks.dead_letters", "--keys", "10", "20"]
    assert "draining, row reads" in subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout
