"""Days of elections: each append is written once and in order, and its caller nearly always learns the outcome."""

import pytest

from tests.simulation import bugs_clusters
from tests.simulation.bugs import planted
from tests.simulation.bugs_clusters import absent_taken_for_proof
from tests.simulation.elections import ELECTIONS, ROUTES, STARTS, simulate_elections
from tests.support.simulated_days import run_days

OVER_TCP, OVER_GRPC = range(0, 50, 2), range(1, 50, 2)


@pytest.mark.slow
def test_a_few_days():
    counts = run_days(simulate_elections, range(12))
    # It did not pass because nothing happened.
    assert counts["interrupted"] > 20
    assert counts["acknowledged"] > 200
    assert counts["unknown"] <= 1
    assert min(counts["append_many"], counts["admin"]) > 5


@pytest.mark.long
def test_two_thousand_days():
    counts = run_days(simulate_elections, range(2000))
    assert all(
        counts[name] > 100 for name in (*ELECTIONS, *ROUTES, *STARTS, "go_away", "reset_call", "atomic", "group")
    )
    assert all(counts[name] > 100 for name in ("scavenges", "hard deletes", "refused by tombstones", "transactions"))
    assert counts["unknown"] < counts["interrupted"] / 100


@pytest.mark.long
@pytest.mark.parametrize("seeds", [OVER_TCP, OVER_GRPC], ids=["tcp", "grpc"])
def test_a_recovery_that_trusts_its_search_is_found_within_fifty_seeds(seeds):
    with absent_taken_for_proof():
        assert any("is stored 2 times" in problem for seed in seeds for problem in simulate_elections(seed).problems)


@pytest.mark.slow
@pytest.mark.parametrize("start", STARTS)
def test_believing_the_denial_of_a_starting_node_is_found_within_two_hundred_seeds(start):
    def is_found(day):
        return day.counts[start] and any("AccessDenied" in problem for problem in day.problems)

    with bugs_clusters.denial_at_start_believed():
        # The first two seeds are known to find it. The whole search takes a minute.
        seeds = [17, 193, *range(1, 200, 2)]
        seed = next((seed for seed in seeds if is_found(simulate_elections(seed))), None)
    assert seed is not None
    run_days(simulate_elections, [seed])


@pytest.mark.long
@pytest.mark.parametrize(
    ("bug", "symptom"),
    [
        (bugs_clusters.refused_load_given_up, "append_many gave up without need"),
        (bugs_clusters.load_in_doubt_sent_again, "is stored 2 times"),
        (bugs_clusters.admin_does_not_wait, "a read of Admin failed"),
        (bugs_clusters.admin_repeats_a_change_in_doubt, "was made 2 times"),
    ],
)
def test_a_bug_of_append_many_or_admin_is_found_within_three_hundred_seeds(bug, symptom):
    with bug():
        assert any(symptom in problem for seed in range(300) for problem in simulate_elections(seed).problems)


@pytest.mark.long
@pytest.mark.parametrize(
    ("bug", "seeds"), [("empty_append_sent_as_it_is", OVER_GRPC), ("empty_transaction_committed", OVER_TCP)]
)
def test_an_append_that_breaks_scavenges_is_found_within_fifty_seeds(bug, seeds):
    with planted(bug):
        assert any("would break" in problem for seed in seeds for problem in simulate_elections(seed).problems)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1])
def test_a_seed_always_gives_the_same_day(seed):
    assert simulate_elections(seed).trace.digest() == simulate_elections(seed).trace.digest()
