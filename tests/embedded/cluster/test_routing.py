"""Which requests a node of a cluster serves, as docs/protocol.md, 1.4, says."""

import pytest

from trio_extreme.embedded.cluster.gossip import Endpoints
from trio_extreme.embedded.cluster.routing import Verdict, name_master, route
from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.versions import find_version
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

SERVE, FORWARD, NOT_READY, NOT_MASTER, IGNORE = Verdict
COLUMNS = (
    (Command.READ_STREAM_EVENTS_FORWARD, True),
    (Command.FILTERED_READ_ALL_EVENTS_BACKWARD, False),
    (Command.SUBSCRIBE_TO_STREAM, False),
    (Command.WRITE_EVENTS, True),
    (Command.TRANSACTION_COMMIT, False),
    (Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION, False),
    (Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS, False),
    (Command.UNSUBSCRIBE_FROM_STREAM, False),
)
ALONE = (NOT_READY, SERVE, SERVE, NOT_READY, NOT_READY, NOT_READY, IGNORE, SERVE)
FOLLOWING = (NOT_MASTER, SERVE, SERVE, NOT_MASTER, FORWARD, NOT_MASTER, IGNORE, SERVE)


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        (State.UNKNOWN, ALONE),
        (State.DISCOVERING, ALONE),
        (State.PRE_REPLICA, FOLLOWING),
        (State.REPLICA, FOLLOWING),
        (State.MASTER, (SERVE,) * 8),
    ],
)
def test_each_state_serves_its_requests(state, expected):
    assert tuple(route(state, command, requires_master=requires) for command, requires in COLUMNS) == expected


@pytest.mark.parametrize(
    ("version", "secure_port", "plain", "secure"),
    [
        ("4.1.1", 0, ("10.0.0.2", 1113), ("", 0)),
        ("4.1.1", 1115, ("10.0.0.2", 1113), ("10.0.0.2", 1115)),
        ("20.10", 0, ("10.0.0.2", 1113), ("", 0)),
        ("20.10", 1115, ("", 0), ("10.0.0.2", 1115)),
    ],
)
def test_a_refusal_names_the_master(version, secure_port, plain, secure):
    refusal = name_master(Endpoints("10.0.0.2", 1113, 2113, secure_port), find_version(version))
    assert refusal.reason == schema.NotHandled.NotHandledReason.NotMaster
    info = schema.NotHandled.MasterInfo.FromString(refusal.additional_info)
    assert (info.external_tcp_address, info.external_tcp_port) == plain
    assert (info.external_secure_tcp_address, info.external_secure_tcp_port) == secure
    assert (info.external_http_address, info.external_http_port) == ("10.0.0.2", 2113)
