"""HTTP/2 between our own two sides, in memory."""

from contextlib import suppress

import pytest
import trio
from trio.testing import memory_stream_pair, wait_all_tasks_blocked

from tests.support.http2_client import Http2Client
from trio_extreme.embedded.grpc.http2 import WINDOW, Http2Connection, RequestReset

REQUEST = {":method": "POST", ":path": "/x", ":scheme": "http", ":authority": "h"}


class Pair:
    """A client and a server; the server answers each request with its own body."""

    def __init__(self, nursery):
        ours, theirs = memory_stream_pair()
        self.client = Http2Client(ours)
        self.server = Http2Connection(theirs, on_request=lambda request: nursery.start_soon(self.serve, request))

    async def serve(self, request):
        with suppress(RequestReset):
            await request.send_headers({":status": "200"})
            while data := await request.receive():
                await request.send(data)
            await request.send_headers({"grpc-status": "0"}, end=True)


@pytest.fixture
async def pair(nursery):
    pair = Pair(nursery)
    await nursery.start(pair.server.run)
    await nursery.start(pair.client.run)
    return pair


async def received(request):
    parts = []
    while data := await request.receive():
        parts.append(data)
    return b"".join(parts)


async def test_a_request_is_answered_and_forgotten(pair):
    request = pair.client.open_request(REQUEST)
    await request.send(b"hello", end=True)
    assert await received(request) == b"hello"
    assert (request.headers, request.trailers) == ({":status": "200"}, {"grpc-status": "0"})
    assert not pair.client._requests
    assert not pair.server._requests


async def test_a_slow_receiver_blocks_only_its_own_request(pair, autojump_clock):
    slow = pair.client.open_request(REQUEST)
    with trio.move_on_after(1) as scope:
        await slow.send(bytes(5 * WINDOW), end=True)
    assert scope.cancelled_caught
    quick = pair.client.open_request(REQUEST)
    await quick.send(b"quick", end=True)
    assert await received(quick) == b"quick"
    slow.reset()


async def test_a_reset_ends_one_request_on_the_other_side(pair):
    errors = []

    async def serve(request):
        try:
            await request.receive()
        except RequestReset as error:
            errors.append(str(error))

    pair.serve = serve
    pair.client.open_request(REQUEST).reset()
    await wait_all_tasks_blocked()
    assert errors == ["the peer reset the request with error code 8"]


async def test_when_the_connection_ends_every_request_is_reset(pair):
    request = pair.client.open_request(REQUEST)
    await wait_all_tasks_blocked()
    await pair.server._stream.aclose()
    with pytest.raises(RequestReset):
        await request.receive()
    with pytest.raises(RequestReset):
        pair.client.open_request(REQUEST)


@pytest.mark.parametrize("kind", [0x00, 0x0C], ids=["data without a request", "origin"])
async def test_a_broken_frame_ends_the_connection_while_the_writer_is_busy(pair, kind, autojump_clock):
    pair.client._stream.send_stream.send_all_hook = trio.sleep_forever
    request = pair.client.open_request(REQUEST)
    pair.server.queue(bytes([0, 0, 0, kind, 0, 0, 0, 0, 0]) + bytes(9))
    with pytest.raises(RequestReset, match="broke the rules"):
        await request.receive()
