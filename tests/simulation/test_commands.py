"""Days of commands: no account is overdrawn, no id counts twice, and every acknowledged command is there."""

from collections import Counter

import pytest

from tests.simulation import bugs_commands
from tests.simulation.commands import simulate_commands
from tests.simulation.elections import ELECTIONS

pytestmark = pytest.mark.slow


def run_days(seeds):
    """Return what happened on these days. Fails at the first that has a problem."""
    counts = Counter()
    for seed in seeds:
        day = simulate_commands(seed)
        if day.problems:
            pytest.fail("\n".join(day.report()), pytrace=False)
        counts += day.counts
    return counts


def test_a_few_days():
    counts = run_days(range(6))
    # It did not pass because nothing happened.
    assert min(counts[name] for name in ("acknowledged", "repeated", "refused", "cancelled", "cut")) > 10


@pytest.mark.long
def test_a_hundred_days():
    counts = run_days(range(100))
    assert all(counts[kind] > 10 for kind in ELECTIONS)
    assert counts["TooManyConflicts"] < counts["acknowledged"] / 100


@pytest.mark.parametrize("seeds", [range(0, 40, 2), range(1, 40, 2)], ids=["tcp", "grpc"])
@pytest.mark.parametrize(
    ("bug", "symptom"),
    [
        (bugs_commands.no_expected_number, "is overdrawn"),
        (bugs_commands.stale_cache, "is overdrawn"),
        (bugs_commands.id_ignored, "is stored 2 times"),
        pytest.param(bugs_commands.refusal_not_confirmed, "refused on a stale state", marks=pytest.mark.long),
    ],
)
def test_a_planted_bug_is_found_within_twenty_seeds(bug, symptom, seeds):
    with bug():
        assert any(symptom in problem for seed in seeds for problem in simulate_commands(seed).problems)


@pytest.mark.parametrize("seed", [0, 1])
def test_a_seed_always_gives_the_same_day(seed):
    assert simulate_commands(seed).trace.digest() == simulate_commands(seed).trace.digest()
