"""Function calls per event stay within their budgets, so a slower hot path is noticed without a clock."""

import tomllib
from unittest import mock

import pytest

from benchmarks import library
from benchmarks.peer import SHORT
from tests.benchmarks.counting import BUDGETS, PATHS, calls_for, cost_of, peak_memory
from tests.support.memory import call_in_new_process

pytestmark = pytest.mark.slow

TABLE = tomllib.loads(BUDGETS.read_text("utf-8"))


A_REFERENCE = 8
"""Keeping anything for each event takes at least this many bytes."""

ONE_BY_ONE = (library.live_events, library.catch_up_events, library.acked_events, library.append_pipelined)
# `catch_up_events` is left out, because it raises its buffer limits. `listened` catches up with the default ones.
LASTING = (library.live_events, library.acked_events, library.listened, library.pages)


def test_each_path_has_a_budget():
    assert list(TABLE) == list(PATHS)


@pytest.mark.parametrize("name", PATHS)
def test_a_hot_path_stays_within_its_budget(name):
    run, events = PATHS[name]
    calls = calls_for(run, events, 3 * events)
    cost = cost_of(calls, 2 * events)
    limit = TABLE[name]
    counted = f"{name}: {cost.python:.3f} calls and {cost.c:.3f} of C an event; the budget is {limit}"
    most = "".join(f"\n{count / events / 2:8.3f} {function}" for function, count in calls.most_common(25))
    again = "python -m tests.benchmarks.counting > /tmp/budgets.toml counts all paths again"
    assert 0 < cost.python <= limit["python"], f"{counted}, most of them in{most}\n{again}"
    assert cost.c <= limit["c"], f"{counted}, most of them in{most}\n{again}"


@pytest.mark.long
@pytest.mark.parametrize("run", ONE_BY_ONE, ids=lambda run: run.__name__)
def test_an_event_costs_the_same_among_many(run):
    # Each read from the socket has a cost too, so a sample must span several reads.
    few = 100 if run is library.append_pipelined else 1000
    first = cost_of(calls_for(run, few, 2 * few), few)
    later = cost_of(calls_for(run, 5 * few, 10 * few), 5 * few)
    assert later == pytest.approx(first, rel=0.02)


@pytest.mark.long
def test_an_event_costs_no_more_with_many_subscriptions():
    """The events of the second subscription, and of the last of a hundred."""
    first = cost_of(calls_for(library.live_to_many, SHORT, 2 * SHORT), SHORT)
    among = cost_of(calls_for(library.live_to_many, 90 * SHORT, 100 * SHORT), 10 * SHORT)
    assert among == pytest.approx(first, rel=0.02)


def growth_of(name):
    """Return how much more memory 6,000 events take than 2,000."""
    run = getattr(library, name)
    # Acked events are remembered for a while, up to four times as many.
    with mock.patch.object(library, "IN_FLIGHT", 50):
        # The short run comes first: a leaking list that grows is counted whole, with what earlier runs put into it.
        few = peak_memory(run, 2000)
        return peak_memory(run, 6000) - few


@pytest.mark.parametrize("run", LASTING, ids=lambda run: run.__name__)
@pytest.mark.long
def test_memory_does_not_grow(run):
    assert call_in_new_process(growth_of, run.__name__) < 4000 * A_REFERENCE
