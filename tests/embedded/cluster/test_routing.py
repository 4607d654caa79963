"""Which requests a node of a cluster serves, as docs/internals/protocol.md, 1.4, says."""

import pytest

from tests.embedded.cluster.clustering import connect_with_heartbeats
from tests.embedded.groups.competing import ACK, CONNECT, ack, connect
from tests.embedded.raw_client import ADMIN, append, commit, new_events, read_stream, subscribe
from trio_extreme.embedded.cluster.gossip import Endpoints
from trio_extreme.embedded.cluster.routing import name_master
from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.versions import find_version
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

Reason = schema.NotHandled.NotHandledReason
READ, SUBSCRIBE, COMMIT = Command.READ_STREAM_EVENTS_FORWARD, Command.SUBSCRIBE_TO_STREAM, Command.TRANSACTION_COMMIT


def for_master(message):
    message.require_master = True
    return message


@pytest.mark.parametrize("state", [State.UNKNOWN, State.DISCOVERING, State.PRE_REPLICA, State.REPLICA])
async def test_a_replica_serves_forwards_or_refuses_by_its_state(cluster, state):
    follows = state in (State.PRE_REPLICA, State.REPLICA)
    refusal = Reason.NotMaster if follows else Reason.NotReady
    raw = await connect_with_heartbeats(cluster.replicas[0])
    for command, message, expected in (
        (READ, read_stream("people"), [READ + 1]),
        (SUBSCRIBE, subscribe("people"), [SUBSCRIBE + 1]),
        (READ, for_master(read_stream("people")), [refusal]),
        (Command.WRITE_EVENTS, for_master(append("people", new_events(1))), [refusal]),
        (CONNECT, connect(), [refusal]),
        (COMMIT, commit(1), [COMMIT + 1 if follows else refusal]),
        # The master would refuse this id.
        (ACK, ack([b"short"]), []),
    ):
        cluster.replicas[0]._service.role = state
        await raw.send(command, message, ADMIN)
        replies = await raw.receive_for(0.1)
        assert [getattr(reply.message, "reason", reply.command) for reply in replies] == expected


async def test_a_forwarded_commit_that_the_master_refuses_is_not_reported_as_a_success(cluster):
    cluster.master.faults.not_ready()
    reply = await (await connect_with_heartbeats(cluster.replicas[0])).ask(COMMIT, commit(1))
    assert (reply.command, reply.message.reason) == (Command.NOT_HANDLED, Reason.NotReady)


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
