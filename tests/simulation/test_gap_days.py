"""Days on which releases change their handlers and filters in place: each has all its events, or is stopped."""

import pytest

from tests.simulation.gaps import FILTERS, simulate_gaps
from tests.support.simulated_days import run_days
from trio_extreme.listeners.gaps import check, functions

pytestmark = pytest.mark.slow

FEW = range(8)
OUTCOMES = ["runs at once", "gap of a filter", "gap of a type", "patched", "rebuilt"]


@pytest.mark.parametrize("seeds", [FEW, pytest.param(range(200), marks=pytest.mark.long)], ids=len)
def test_a_release_has_all_its_events_or_is_stopped(seeds):
    counts = run_days(simulate_gaps, seeds)
    assert all(counts[outcome] >= len(seeds) / 4 for outcome in OUTCOMES), counts


@pytest.mark.parametrize(
    ("owner", "name", "bug", "problem"),
    [
        (functions.Functions, "find_gaps", lambda *_: [], "although it lacks"),
        (check, "has_passed", lambda *_: True, "although it lacks"),
        (check, "keep_needed", lambda *_: (), "lacks nothing"),
    ],
    ids=["types are not compared", "filters are not compared", "earlier filters are forgotten"],
)
def test_a_planted_bug_is_found(monkeypatch, owner, name, bug, problem):
    monkeypatch.setattr(owner, name, bug)
    # With a narrow and a wide filter only, a day more often returns to an earlier one.
    monkeypatch.setattr("tests.simulation.gaps.FILTERS", FILTERS[:2])
    assert any(problem in found for seed in range(30) for found in simulate_gaps(seed).problems)
