"""Days behind a proxy: no subscription ends, nothing is lost or doubled, and everything flows again."""

from collections import Counter
from math import inf
from unittest.mock import patch

import pytest

from tests.simulation.bugs import planted
from tests.simulation.proxied import FAULTS, simulate_proxy
from trio_extreme.grpc.node_starts import NodeStarts
from trio_extreme.grpc.refusals import may_come_from_stop
from trio_extreme.grpc.server_watch import ServerWatch

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("days", [8, pytest.param(300, marks=pytest.mark.long)])
def test_days_behind_a_proxy(days):
    counts = Counter()
    for seed in range(days):
        day = simulate_proxy(seed)
        if day.problems:
            pytest.fail("\n".join(day.report()), pytrace=False)
        counts += day.counts
    assert counts.keys() == {*FAULTS, "new disk", "scavenges", "hard deletes", "refused by tombstones"}


@pytest.mark.long
@pytest.mark.parametrize("method", ["screen", "_compare"])
def test_a_watch_that_overlooks_something_is_found_within_twenty_seeds(method):
    with patch.object(ServerWatch, method, return_value=False):
        assert any(simulate_proxy(seed).problems for seed in range(20))


def test_believing_the_denial_of_a_stopping_server_is_found_within_twenty_seeds(monkeypatch):
    # These days restart their server so often that the wait for its start would also cover its next stop.
    monkeypatch.setattr("trio_extreme.grpc.node_starts.SETTLING", 0.25)

    def overlook(method, failure):
        return may_come_from_stop(method, failure) and failure.exception != "access-denied"

    with patch("trio_extreme.grpc.session.may_come_from_stop", overlook):
        assert any(simulate_proxy(seed).problems for seed in range(20))


def test_believing_a_node_with_a_new_disk_is_found_within_twenty_seeds():
    with patch.object(NodeStarts, "has_users_since", -inf):
        assert any("NotAuthenticated" in problem for seed in range(20) for problem in simulate_proxy(seed).problems)


@pytest.mark.long
def test_an_append_that_breaks_scavenges_is_found_within_twenty_seeds():
    with planted("empty_append_sent_as_it_is"):
        assert any("would break" in problem for seed in range(20) for problem in simulate_proxy(seed).problems)


def test_a_seed_always_gives_the_same_day():
    assert simulate_proxy(0).trace.digest() == simulate_proxy(0).trace.digest()
