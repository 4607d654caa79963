"""Reads of the log over gRPC from a slow server, and from one that sends impossible positions."""

import pytest

from tests.support.grpc_server import Answer, GrpcServer, answer_with
from tests.support.helpers import new_events
from trio_extreme import Settings, open_connection
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.usefixtures("autojump_clock")


async def test_a_backward_read_from_the_head_succeeds_if_each_answer_takes_over_a_second():
    async with (
        open_node(port=None, version="23.10") as node,
        open_connection(node.connection_string, connect=node.connect) as conn,
    ):
        await conn.append("s", new_events(2))
        head = await conn.head()
        node.faults.delay(1.2)
        assert [event.number async for event in conn.read_all(start=head, backwards=True)] == [1, 0]


async def test_a_position_beyond_63_bits_does_not_end_the_connection(nursery):
    event = {"id": {"structured": {}}, "metadata": {"type": "a"}, "commit_position": 5, "prepare_position": 2**64 - 2}
    page = Answer(answer_with("Streams/Read", event={"event": event, "commit_position": 5}).bodies * 2)
    server = GrpcServer(nursery, {"Gossip/Read": answer_with("Gossip/Read"), "Streams/Read": page})
    settings = Settings.from_url("esdb://db:2113?tls=false", page_size=1)
    async with open_connection(settings, connect=server.connect) as conn:
        assert len([event async for event in conn.read_all(count=5)]) == 2
    assert server.requests[-1][1].options.all.position.prepare_position == 2**64 - 2
