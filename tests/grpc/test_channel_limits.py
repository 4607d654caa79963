"""Peers that give a call no window at first, or that send what no window limits."""

import tracemalloc

import pytest
import trio

from tests.support.http2_peer import GRPC, message, open_scene
from trio_extreme import Filter, NewEvent, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.embedded.network.memory import memory_connection
from trio_extreme.grpc import frames
from trio_extreme.grpc.calls import PREFIX, CallCut
from trio_extreme.grpc.channel import Channel
from trio_extreme.grpc.frames import encode_headers, frame


async def test_a_call_begins_although_its_first_window_is_zero(autojump_clock):
    async with open_scene(initial_window_size=0) as scene:
        call = await scene.start(b"ask")
        assert scene.peer.bodies == {1: b""}
        scene.peer.h2.increment_flow_control_window(100, 1)
        await scene.peer.flush()
        assert (scene.peer.bodies, scene.peer.ended) == ({1: message(b"ask")}, {1})
        await scene.peer.answer(1, b"answer")
        assert await call.receive() == [b"answer"]


async def test_a_call_that_is_cancelled_before_its_first_window_sends_no_message(autojump_clock):
    async with open_scene(initial_window_size=0) as scene:
        (await scene.start()).cancel()
        scene.peer.h2.update_settings({frames.INITIAL_WINDOW_SIZE: 100})
        await scene.peer.flush()
        assert (scene.peer.bodies, list(scene.peer.resets)) == ({1: b""}, [1])


async def test_trailers_that_do_not_end_a_call_fail_only_that_call(scene):
    call, other = await scene.start(), await scene.start()
    await scene.peer.answer(1, b"early", end=False)
    blocks = (encode_headers([(f"x-{number}", "v")]) for number in range(3))
    await scene.peer.flush(b"".join(frame(frames.HEADERS, frames.END_HEADERS, 1, block) for block in blocks))
    assert call.headers == dict(GRPC)
    assert await call.receive() == [b"early"]
    with pytest.raises(CallCut, match="trailers that do not end the call"):
        await call.receive()
    await scene.peer.answer(3, b"answer")
    assert await other.receive() == [b"answer"]


@pytest.mark.slow
async def test_a_message_in_tiny_frames_takes_little_more_than_its_size(scene):
    call = await scene.start()
    await scene.peer.answer(1, end=False)
    await scene.peer.flush(frame(frames.DATA, 0, 1, PREFIX.pack(0, 200_001)))
    tracemalloc.start()
    try:
        for _ in range(10):
            await scene.peer.flush(frame(frames.DATA, 0, 1, b"ab") * 10_000)
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held < 1_500_000
    await scene.peer.flush(frame(frames.DATA, 0, 1, b"c"))
    assert await call.receive() == [b"ab" * 100_000 + b"c"]


async def test_a_retired_connection_is_closed_although_its_peer_does_not_read(nursery, autojump_clock):
    ours, theirs = memory_connection()
    channel = Channel(ours, pytest.fail, "db", secure=False)
    await nursery.start(channel.run)
    settings = frame(frames.SETTINGS, 0, 0, frames.SETTING.pack(frames.INITIAL_WINDOW_SIZE, 1 << 30))
    await theirs.send_all(settings + frames.window_update(0, 1 << 30))
    call = channel.call("Streams/Append", {})
    call.send_later(lambda: message(bytes(5_000_000)))
    await trio.sleep(1)
    assert call.has_data
    await theirs.send_all(frame(frames.GOAWAY, 0, 0, frames.GOAWAY_FIELDS.pack(0, 0)))
    await trio.sleep(2)
    with pytest.raises(trio.BrokenResourceError):
        await theirs.send_all(frame(frames.SETTINGS, 0, 0))


class Tap(trio.abc.Stream):
    """A stream that keeps what it receives."""

    def __init__(self, stream):
        self.stream = stream
        self.received = bytearray()

    async def receive_some(self, max_bytes=None):
        data = await self.stream.receive_some(max_bytes)
        self.received += data
        return data

    async def send_all(self, data):
        await self.stream.send_all(data)

    async def wait_send_all_might_not_block(self):
        await self.stream.wait_send_all_might_not_block()

    async def aclose(self):
        await self.stream.aclose()

    def sizes_of_data(self):
        """Yield the size of each DATA frame that does not end its stream."""
        start = 0
        while start < len(self.received):
            length_and_kind, flags, _ = frames.HEAD.unpack_from(self.received, start)
            length, kind = divmod(length_and_kind, 256)
            if kind == frames.DATA and not flags & frames.END_STREAM:
                yield length
            start += frames.HEAD.size + length


async def test_the_node_sends_no_empty_frame_for_a_page_without_a_match(autojump_clock):
    taps = []

    async def connect(host, port):
        taps.append(Tap(await node.connect(host, port)))
        return taps[-1]

    async with open_node(port=None, version="26.1") as node, open_connection(node.settings, connect=connect) as conn:
        await conn.append("other", [NewEvent("happened") for _ in range(1500)])
        await conn.append("wanted", NewEvent("happened"))
        async with conn.subscribe_all(filter=Filter.by_stream("wanted")) as events:
            await anext(events)
    assert min(taps[0].sizes_of_data()) > 0
