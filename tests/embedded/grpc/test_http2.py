"""The node's side of HTTP/2: its faults for calls, and names that do not fit into a trailer."""

from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.conftest import node
from tests.grpc.client import named, read_options
from tests.support.helpers import new_events
from trio_extreme import ANY, InvalidArgument
from trio_extreme.grpc.calls import CallCut, CallFailed, CallNotProcessed
from trio_extreme.grpc.channel import Channel
from trio_extreme.grpc.messages import streams

__all__ = ["node"]  # The node of this folder would ignore credentials.

pytestmark = pytest.mark.versions("26.1")

ADMIN = {"authorization": "Basic YWRtaW46Y2hhbmdlaXQ="}


@pytest.fixture
async def channel(node, nursery):
    connect = partial(node.connect, "node", node.http_port)
    channel = Channel(await connect(), connect, "node", secure=False)
    await nursery.start(channel.run)
    await channel.ping()
    return channel


async def subscribe(channel, stream):
    call = channel.call("Streams/Read", ADMIN)
    call.send(streams.ReadReq(options=read_options(stream, count=None, subscription={})), end=True)
    await wait_all_tasks_blocked()
    assert call.take_nowait()
    return call


@pytest.mark.parametrize("name", ["Perić", "x\ny", "x\0"])
async def test_an_error_about_a_name_that_is_not_printable_ascii_is_http_500(channel, name):
    with pytest.raises(CallFailed) as caught:
        await channel.ask("Streams/Delete", ADMIN, options=named(name) | {"revision": 3})
    assert caught.value.http_status == 500
    assert caught.value.trailers == {":status": "500", "content-length": "0"}


async def test_such_an_error_resets_a_call_that_has_answered(channel, conn):
    call = await subscribe(channel, "Perić")
    await conn.delete_stream("Perić", expected=ANY, hard=True)
    await wait_all_tasks_blocked()
    assert isinstance(call.error, CallCut)


async def test_after_go_away_open_calls_go_on_and_later_ones_are_ignored(node, channel, conn):
    subscription = await subscribe(channel, "people")
    await conn.append("people", new_events(1))
    with node.faults.delay(0.1):
        node.faults.go_away()
        with pytest.raises(CallNotProcessed):
            await channel.ask("Streams/Tombstone", ADMIN, options=named("people") | {"any": {}})
    await trio.sleep(60)
    subscription.take_nowait()
    await conn.append("people", new_events(1))
    assert streams.ReadResp.FromString((await subscription.receive())[0]).event.event.stream_revision == 1
    assert subscription.is_retiring
    assert (await channel.ask("Gossip/Read", ADMIN))[0].members


async def test_after_go_away_the_node_closes_a_connection_without_calls(node):
    async with await node.connect("node", node.http_port) as stream:
        await stream.send_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        await wait_all_tasks_blocked()
        node.faults.go_away()
        received = b"".join([data async for data in stream])
    assert received.endswith(bytes.fromhex("000008 07 00 00000000 00000000 00000000"))


async def test_reset_call_ends_one_call_of_a_method(node, channel):
    calls = [await subscribe(channel, "people") for _ in range(3)]
    node.faults.reset_call("Streams/BatchAppend")
    node.faults.reset_call("Streams/Read")
    await channel.ping()
    assert [str(call.error) for call in calls if call.is_done] == ["the peer reset the call (INTERNAL_ERROR)"]
    assert node.faults.history[-1].details == "hit: Streams/Read"
    with pytest.raises(InvalidArgument, match="'read'"):
        node.faults.reset_call("read")
