"""Days of a cluster: nothing is lost, doubled or out of order, whichever node dies."""

from collections import Counter
from functools import partial

import pytest

from tests.simulation.bugs import planted
from tests.simulation.bugs_clusters import master_not_followed
from tests.simulation.clusters import FAULTS, simulate_cluster, simulate_former_leader
from trio_extreme.engine.gossip import LEADERLESS

pytestmark = pytest.mark.slow

FEW, MANY = range(3), range(100)


@pytest.mark.parametrize("seeds", [FEW, pytest.param(MANY, marks=pytest.mark.long)], ids=len)
def test_clients_recover_from_every_fault_of_a_node(seeds):
    days = [simulate_cluster(seed) for seed in seeds]
    assert {day.seed: day.problems for day in days if day.problems} == {}
    counts = sum((day.counts for day in days), Counter())
    # It did not pass because nothing happened.
    assert all(counts[fault] >= len(days) // 2 for fault in FAULTS)
    assert min(day.counts["acknowledged"] for day in days) > 300
    assert counts["pairs"] >= len(days) // 8
    assert max(day.counts["redirects"] for day in days) > 5


@pytest.mark.parametrize("seed", FEW)
def test_a_sole_writer_that_meets_a_former_leader_gets_no_conflict(monkeypatch, seed):
    assert simulate_former_leader(seed).problems == []
    monkeypatch.setattr("trio_extreme.engine.requests.needs_confirmation", lambda *_: False)
    assert any("said to be wrong" in problem for problem in simulate_former_leader(seed).problems)


@pytest.mark.long
@pytest.mark.parametrize(
    ("plant", "seed"),
    [
        pytest.param(master_not_followed, 0, id="master_not_followed"),
        pytest.param(partial(planted, "any_resent_without_looking"), 8, id="any_resent_without_looking"),
        pytest.param(partial(planted, "inclusive_after_reconnect"), 0, id="inclusive_after_reconnect"),
    ],
)
def test_a_planted_bug_is_found(plant, seed):
    with plant():
        assert simulate_cluster(seed).problems
    if seed not in FEW:
        assert simulate_cluster(seed).problems == []


@pytest.mark.long
def test_an_append_that_breaks_scavenges_is_found_within_twenty_seeds():
    with planted("empty_append_sent_as_it_is"):
        assert any("would break" in problem for seed in range(20) for problem in simulate_cluster(seed).problems)


def test_a_connection_that_stays_on_an_isolated_node_is_found(monkeypatch):
    monkeypatch.setattr("trio_extreme.engine.isolation._Finding.is_leaderless", False)
    assert any("has lost its cluster" in problem for problem in simulate_cluster(FEW[0]).problems)


def test_a_connection_that_stays_on_a_follower_without_a_leader_is_found(monkeypatch):
    day = simulate_cluster(5)
    assert (day.counts["pairs"], day.problems) == (1, [])
    only_own_state = property(lambda finding: finding.state in LEADERLESS)
    monkeypatch.setattr("trio_extreme.engine.isolation._Finding.is_leaderless", only_own_state)
    assert any("has lost its cluster" in problem for problem in simulate_cluster(5).problems)


def test_an_isolated_leader_with_many_held_replies_still_answers():
    assert simulate_cluster(118).problems == []
