"""A seed always gives the same day: after other days, and in another process."""

import os
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from tests.simulation.clusters import simulate_cluster
from tests.simulation.determinism import random_source, run_deterministically
from tests.simulation.simulation import simulate

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
FEW, MANY = range(1, 2), range(20)


def test_trio_still_has_what_makes_its_order_repeatable():
    # Seeds mean nothing without these private names, which Trio's own plugin for Hypothesis uses too.
    scheduler = trio._core._run
    assert isinstance(scheduler._ALLOW_DETERMINISTIC_SCHEDULING, bool)
    assert scheduler._r.getstate()


def order_of_tasks(seed):
    order: list[int] = []

    async def step(number):
        for _ in range(3):
            await trio.lowlevel.checkpoint()
            order.append(number)

    async def main():
        async with trio.open_nursery() as nursery:
            for number in range(10):
                nursery.start_soon(step, number)

    run_deterministically(seed, MockClock(), main)
    return order


def test_the_order_of_tasks_comes_from_the_seed():
    assert order_of_tasks(1) == order_of_tasks(1)
    assert order_of_tasks(1) != order_of_tasks(2)


def test_the_scheduler_is_restored():
    scheduler = trio._core._run
    before = scheduler._ALLOW_DETERMINISTIC_SCHEDULING, scheduler._r.getstate()
    order_of_tasks(1)
    assert before == (scheduler._ALLOW_DETERMINISTIC_SCHEDULING, scheduler._r.getstate())


def test_each_kind_of_choice_has_a_source_of_its_own():
    assert random_source(1, "weather").random() == random_source(1, "weather").random()
    assert (
        len(
            {
                random_source(1, "weather").random(),
                random_source(2, "weather").random(),
                random_source(1, "plan").random(),
            }
        )
        == 3
    )


@pytest.mark.long
def test_seeds_are_different_days_and_do_not_depend_on_those_before():
    digests = [simulate(seed).trace.digest() for seed in (1, 2, 3)]
    assert len(set(digests)) == 3
    assert digests[::-1] == [simulate(seed).trace.digest() for seed in (3, 2, 1)]
    persisted = [simulate(3, "persist").trace.digest() for _ in range(2)]
    assert persisted[0] == persisted[1] != digests[2]


@pytest.mark.parametrize(("kind", "seeds"), [(simulate, MANY), (simulate_cluster, MANY)], ids=["node", "cluster"])
@pytest.mark.long
def test_two_processes_with_other_hashes_do_the_same(kind, seeds):
    script = (
        f"from {kind.__module__} import {kind.__name__} as day\n"
        f"for seed in {list(seeds)}: print(seed, day(seed).trace.digest())\n"
    )
    command = [sys.executable, "-c", script]
    processes = [
        subprocess.Popen(command, cwd=ROOT, env={**os.environ, "PYTHONHASHSEED": hashes}, stdout=subprocess.PIPE)
        for hashes in ("1", "2")
    ]
    outputs = [process.communicate()[0].splitlines() for process in processes]
    assert len(outputs[0]) == len(seeds)
    for one, other in pairwise(outputs):
        assert one == other


@pytest.mark.parametrize("seed", FEW)
def test_nothing_in_a_run_comes_from_outside(seed, monkeypatch):
    # A use of the wall clock or the system's random numbers is found here.
    def refuse(*_):
        message = "a simulation may depend only on its seed"
        raise AssertionError(message)

    before = simulate(seed).trace.digest()
    for name in ("os.urandom", "trio.to_thread.run_sync", "socket.socket.connect"):
        monkeypatch.setattr(name, refuse)
    monkeypatch.setattr("time.time", lambda: 0.0)
    assert simulate(seed).trace.digest() == before
