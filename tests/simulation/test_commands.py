"""Days of commands: no account is overdrawn, no id counts twice, no result is lost, and no wait is silent."""

import pytest

from tests.simulation import bugs_commands, bugs_scavenged
from tests.simulation.commands import KINDS, kind_of, simulate_commands
from tests.simulation.elections import ELECTIONS
from tests.support.simulated_days import run_days

pytestmark = pytest.mark.slow


def test_a_few_days():
    counts = run_days(simulate_commands, range(2 * len(KINDS)))
    # It did not pass because nothing happened.
    often = (
        "acknowledged",
        "repeated",
        "refused",
        "cancelled",
        "cut",
        "nested load",
        "nested command",
        "StreamDeleted",
    )
    assert min(counts[name] for name in often) > 10
    assert (
        min(
            counts[name]
            for name in ("cycle", "stall reported", "transfer", "repeated transfer", "repeated fee", *KINDS)
        )
        > 0
    )


@pytest.mark.long
def test_a_hundred_days():
    counts = run_days(simulate_commands, range(100))
    assert all(counts[kind] > 10 for kind in ELECTIONS)
    assert counts["TooManyConflicts"] < counts["acknowledged"] / 100


TCP, GRPC = 0, 1
"""The first seed of each protocol."""


def planted(bug, kind, symptom, protocols=(TCP, GRPC), *, quick=()):
    """Return the cases of a bug. Only the `quick` protocols run outside the long tests."""
    return [
        pytest.param(
            bug, kind, symptom, each, marks=() if each in quick else pytest.mark.long, id=f"{bug.__name__}-{each}"
        )
        for each in protocols
    ]


@pytest.mark.parametrize(
    ("bug", "kind", "symptom", "first"),
    [
        *planted(bugs_commands.no_expected_number, "rough", "is overdrawn", quick=(TCP, GRPC)),
        *planted(bugs_commands.stale_cache, "rough", "is overdrawn", quick=(TCP, GRPC)),
        *planted(bugs_commands.id_ignored, "rough", "is stored 2 times", quick=(TCP, GRPC)),
        *planted(bugs_commands.refusal_not_confirmed, "rough", "refused on a stale state"),
        *planted(bugs_commands.nested_load_waits, "healthy", "it hangs"),
        *planted(bugs_commands.cycle_not_refused, "healthy", "it hangs"),
        *planted(bugs_commands.any_wait_is_a_cycle, "rough", "a cycle that does not exist"),
        *planted(bugs_commands.hang_not_logged, "hanging", "without a word", quick=(TCP,)),
        *planted(bugs_commands.warns_too_early, "healthy", "a healthy day has logged", quick=(TCP,)),
        *planted(bugs_commands.timeouts_add_up, "outage", "for an absent server", quick=(TCP,)),
        *planted(bugs_commands.cause_ignored, "rough", "counts 2 times"),
        # These need the answers of 26.1.
        *planted(bugs_commands.transfer_in_two_appends, "rough", "money is not conserved", (GRPC,)),
        *planted(bugs_commands.purpose_ignored, "rough", "its events are not those", (GRPC,)),
        *planted(bugs_scavenged.empty_append_sent_as_it_is, "rough", "break every scavenge", (GRPC,), quick=(GRPC,)),
        *planted(bugs_commands.same_event_ids, "rough", "has got a position twice", (GRPC,)),
    ],
)
def test_a_planted_bug_is_found_within_thirty_seeds(bug, kind, symptom, first):
    seeds = [seed for seed in range(first, 60 * len(KINDS), 2) if kind_of(seed) == kind]
    with bug():
        assert any(symptom in problem for seed in seeds for problem in simulate_commands(seed).problems)


@pytest.mark.parametrize("seed", [0, 1])
def test_a_seed_always_gives_the_same_day(seed):
    assert simulate_commands(seed).trace.digest() == simulate_commands(seed).trace.digest()
