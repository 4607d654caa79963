"""The node's side of HTTP/2: its faults for calls, and names that do not fit into a trailer."""

from functools import partial

import pytest
from trio.testing import wait_all_tasks_blocked

from tests.grpc.client import named, read_options
from trio_extreme import ANY
from trio_extreme.grpc.calls import CallCut, CallFailed
from trio_extreme.grpc.channel import Channel
from trio_extreme.grpc.messages import streams

ADMIN = {"authorization": "Basic YWRtaW46Y2hhbmdlaXQ="}


@pytest.fixture
def version():
    return "26.1"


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
        await channel.ask("Streams/Delete", streams.DeleteReq(options=named(name) | {"revision": 3}), ADMIN)
    assert caught.value.http_status == 500
    assert caught.value.trailers == {":status": "500", "content-length": "0"}


async def test_such_an_error_resets_a_call_that_has_answered(channel, conn):
    call = await subscribe(channel, "Perić")
    await conn.delete_stream("Perić", expected=ANY, hard=True)
    await wait_all_tasks_blocked()
    assert isinstance(call.error, CallCut)
