"""The faults of a node, as a gRPC client sees them. tests/behaviours tests their effect on programs."""

from uuid import uuid4

import pytest
import trio

from tests.grpc.client import named, open_client, proposed, read_options
from trio_extreme.embedded.grpc.http2 import RequestReset
from trio_extreme.wire.commands import Command


async def test_a_paused_node_answers_when_it_resumes(node, client):
    with node.faults.pause(10):
        await client.append("people", proposed())
        assert trio.current_time() == 10


async def test_a_half_open_connection_stays_silent(node, client):
    subscription = client.call("Streams/Read")
    await subscription.send({"options": read_options("people", count=None, subscription={})}, end=True)
    while "caught_up" not in await subscription.next_answer():
        pass
    node.faults.half_open()
    async with open_client(node) as other:
        await other.append("people", proposed())
    with trio.move_on_after(600) as scope:
        await client.connection.ping()
    assert scope.cancelled_caught
    assert (subscription.answers, subscription.status, subscription.failure) == ([], None, None)


async def test_a_cut_inside_an_answer_resets_the_call(node, client):
    node.faults.cut_inside_frame(5)
    call = await client.ask("Streams/Read", **read_options("people"))
    assert isinstance(call.failure, RequestReset)
    assert node.faults.history[-1].details.startswith("hit: 5 of ")


async def test_a_delay_applies_to_pings_too(node, client):
    with node.faults.delay(2):
        await client.connection.ping()
        assert trio.current_time() == 2


async def test_a_lost_answer_does_not_delay_later_batches(node, client):
    node.faults.drop_reply(Command.WRITE_EVENTS)
    call = client.call("Streams/BatchAppend")
    for stream in ("people", "places"):
        batch = {"correlation_id": {"string": str(uuid4())}, "proposed_messages": [proposed()], "is_final": True}
        await call.send({"options": named(stream) | {"any": {}}, **batch})
    assert (await call.next_answer())["stream_identifier"] == {"stream_name": "places"}
    assert node.store.last_number("people") == 0


async def test_a_graceful_stop_sends_goaway_and_refuses_new_clients(node, client):
    """As recorded servers do after SIGTERM."""
    node.faults.restart(graceful=True)
    with pytest.raises(ConnectionRefusedError):
        await node.connect("node", node.http_port)
    with pytest.raises(RequestReset, match="the peer is closing the connection"):
        await client.connection.ping()
    await trio.sleep(1)
    async with open_client(node) as other:
        await other.append("people", proposed())


async def test_a_client_that_answers_no_pings_is_dropped(client):
    call = client.call("Streams/BatchAppend")
    await trio.sleep(60)
    assert call.failure is None
    client.connection.queue = lambda data: None
    await trio.sleep(21)
    assert isinstance(call.failure, RequestReset)
