"""Addresses for gRPC mean what they mean in the official clients, or warn."""

from random import Random

import pytest

from trio_extreme import InvalidArgument, Settings
from trio_extreme.engine.gossip import Member, choose


@pytest.mark.parametrize("scheme", ["kdb", "kurrent", "kurrentdb", "KDB"])
@pytest.mark.parametrize("rest", ["://h:1?tls=false", "+discover://h:1"])
def test_all_schemes_mean_the_same(scheme, rest):
    assert Settings.from_url(scheme + rest) == Settings.from_url("esdb" + rest)


@pytest.mark.parametrize(
    ("option", "advice"),
    [
        ("defaultDeadline=5", "defaultDeadline=5000"),
        ("KeepAliveTimeout=10", "KeepAliveTimeout=10000"),
        ("keepaliveinterval=300", "keepaliveinterval=300000"),
        ("gossipTimeout=5000", "gossipTimeout=5"),
    ],
)
def test_a_time_in_the_other_unit_causes_one_warning_that_names_it_as_written(option, advice):
    with pytest.warns(UserWarning, match=f"^{option}: .* write {advice}$") as caught:
        Settings.from_url(f"esdb://h?{option}")
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.parametrize("option", ["defaultDeadline=0", "keepAliveTimeout=-2", "gossipTimeout=nan"])
def test_an_impossible_time_is_refused_under_its_own_name(option):
    with pytest.raises(InvalidArgument, match=f"^url: {option.partition('=')[0]} must be a number of"):
        Settings.from_url(f"esdb://h?{option}")


@pytest.mark.parametrize("url", ["esdb://h?keepAliveInterval=120000", "ConnectTo=tcp://h:1; HeartbeatInterval=120000"])
def test_a_long_time_in_milliseconds_causes_no_warning(url):
    assert Settings.from_url(url).replace(page_size=10).heartbeat_interval == 120


@pytest.mark.parametrize("count", [1, 2, 3])
def test_a_read_only_replica_is_preferred_and_then_a_follower(count):
    mode = Settings.from_url("esdb://a:1,b:1?nodePreference=readOnlyReplica").mode
    states = ["Leader", "Follower", "ReadOnlyReplica"][:count]
    members = [Member(state, is_alive=True, plain=(state, 1), secure=None, http=None) for state in states]
    assert choose(members, mode, Random(0), tls=False).state == states[-1]
