"""The days of the first seeds, of some with a node that keeps its log, and of those that ever failed."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.__main__ import main
from tests.simulation.seeds import COVERING_DAYS, DAYS, DAYS_WITH_A_FILE, FAILED, FAILED_OVER_GRPC, FOUND_BY
from tests.simulation.simulation import simulate
from tests.simulation.situations import BY_KIND, situations_of

pytestmark = pytest.mark.slow

BUG = "unbounded_mailbox"


@pytest.mark.parametrize("seed", range(DAYS))
def test_a_day_in_memory(seed):
    assert_no_problems(simulate(seed))


@pytest.mark.parametrize("seed", range(DAYS_WITH_A_FILE))
def test_a_day_with_a_file(seed):
    assert_no_problems(simulate(seed, "persist"))


def test_days_over_grpc():
    days = [simulate(seed, "grpc") for seed in (0, 1, 6, 7)]
    for day in days:
        assert_no_problems(day)
    assert all(sum(day.counts[fault] for day in days) >= 5 for fault in ("go_away", "reset_call"))


@pytest.mark.parametrize("seed", FAILED)
@pytest.mark.long
def test_seeds_that_once_failed_pass(seed):
    assert_no_problems(simulate(seed))


@pytest.mark.parametrize("seed", FAILED_OVER_GRPC)
@pytest.mark.long
def test_seeds_that_once_failed_over_grpc_pass(seed):
    assert_no_problems(simulate(seed, "grpc"))


def assert_no_problems(outcome):
    if outcome.problems:
        pytest.fail("\n".join(outcome.report()), pytrace=False)


@pytest.mark.parametrize("kind", BY_KIND)
@pytest.mark.long
def test_every_situation_occurs(kind):
    assert {name for seed in COVERING_DAYS[kind] for name in situations_of(seed, kind)} == set(BY_KIND[kind])


def test_a_failure_shows_its_frames_and_what_repeats_it(capsys):
    seed = str(FOUND_BY[BUG])
    assert main(["--seed", seed, "--bug", BUG]) == 1
    lines = capsys.readouterr().out.splitlines()
    assert any("STREAM_EVENT_APPEARED" in line for line in lines)
    assert any("the memory is not bounded" in line for line in lines)
    assert lines[-1].endswith(f"python -m tests.simulation --seed {seed} --bug {BUG}")


@pytest.mark.long
def test_a_good_seed_shows_what_happened_only_when_asked(capsys):
    assert main(["--seed", "1"]) == 0
    assert capsys.readouterr().out.startswith("seed 1: nothing is wrong")
    assert main(["--seed", "1", "--trace"]) == 0
    assert len(capsys.readouterr().out.splitlines()) > 100


def test_the_workers_of_the_command_find_their_function():
    command = [sys.executable, "-m", "tests.simulation", "--seeds", "2", "--jobs", "2", "--listen"]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], stdout=subprocess.PIPE, text=True, check=True)
    assert done.stdout.splitlines()[-1].startswith("2 seeds in ")


@pytest.mark.long
def test_many_seeds_are_run_by_several_processes(capsys):
    assert main(["--seeds", "7", "--jobs", "2"]) == 0
    assert capsys.readouterr().out.splitlines()[-1].startswith("7 seeds in ")
    seed = FOUND_BY[BUG]
    assert main(["--minutes", "0", "--at-least", "2", "--first", str(seed), "--bug", BUG]) == 1
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("python -m tests.simulation --seed ")
    assert lines[-1].startswith("2 seeds in ")
