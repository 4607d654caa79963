"""The simulation finds each planted bug: with its pinned seed, and within a thousand others."""

import pytest

from tests.simulation.bugs import BUGS, KINDS, planted
from tests.simulation.seeds import DAYS, DAYS_WITH_A_FILE, FOUND_BY
from tests.simulation.simulation import simulate

ENOUGH = 1000
ALWAYS = ("resent_with_new_ids", "inclusive_after_reconnect", "late_confirmation_ignored", "answered_before_the_commit")


def test_each_bug_has_a_seed_and_says_what_it_breaks():
    assert list(FOUND_BY) == list(BUGS)
    assert all(bug.__doc__ for bug in BUGS.values())
    assert set(KINDS.values()) == {"", "persist", "grpc"}


@pytest.mark.parametrize("bug", [bug if bug in ALWAYS else pytest.param(bug, marks=pytest.mark.long) for bug in BUGS])
@pytest.mark.slow
def test_a_planted_bug_is_found_by_its_seed(bug):
    seed, kind = FOUND_BY[bug], KINDS[bug]
    with planted(bug):
        problems = simulate(seed, kind).problems
    assert problems
    # These would mean that the patch no longer fits the library.
    assert not [problem for problem in problems if "TypeError" in problem or "AttributeError" in problem]
    # The first days are run without it in any case.
    if seed >= {"": DAYS, "persist": DAYS_WITH_A_FILE}.get(kind, 0):
        assert simulate(seed, kind).problems == []


@pytest.mark.long
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found_soon(bug):
    with planted(bug):
        seeds = range(100_000, 100_000 + ENOUGH)
        assert any(simulate(seed, KINDS[bug]).problems for seed in seeds)
