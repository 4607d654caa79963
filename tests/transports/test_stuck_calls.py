"""A call for appends that goes silent on a living connection, as behind a proxy, holds up nothing for long."""

from contextlib import suppress
from math import inf

import pytest
import trio

from tests.support.helpers import assert_nothing_left
from tests.support.link import open_link
from trio_extreme import ANY, NO_STREAM, AppendsFailed, NewAppend, NewEvent, Settings, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.embedded.network.memory import memory_connection
from trio_extreme.grpc import frames

ATTEMPT = Settings.attempt_timeout


class Relay:
    """Passes frames on. After `freeze`, it holds back those of the next call that sends data."""

    def __init__(self, node, nursery):
        self._node = node
        self._nursery = nursery
        self._frozen = None
        self._is_freezing = False
        self._held = []
        #: When the client reset the frozen call.
        self.reset_at = inf

    def freeze(self):
        self._is_freezing = True

    def thaw(self):
        """Deliver what was held back."""
        self._frozen = None
        self._to_server.send_nowait(b"".join(self._held))

    async def connect(self, host, port):
        server = await self._node.connect(host, port)
        ours, theirs = memory_connection()
        self._to_server, self._to_client = self._start_writer(server), self._start_writer(ours)
        self._to_server.send_nowait(frames.PREFACE)
        self._nursery.start_soon(self._read, ours, len(frames.PREFACE), self._upload)
        self._nursery.start_soon(self._read, server, 0, lambda _, whole: self._to_client.send_nowait(whole))
        return theirs

    def _start_writer(self, stream):
        put, queue = trio.open_memory_channel(inf)

        async def write():
            with suppress(trio.BrokenResourceError):
                async for data in queue:
                    await stream.send_all(data)

        self._nursery.start_soon(write)
        return put

    async def _read(self, stream, skip, handle):
        data = bytearray()
        with suppress(trio.BrokenResourceError):
            async for chunk in stream:
                data += chunk[skip:]
                skip = max(0, skip - len(chunk))
                while len(data) >= (end := frames.HEAD.size + int.from_bytes(data[:3])):
                    handle(frames.HEAD.unpack_from(data), bytes(data[:end]))
                    del data[:end]

    def _upload(self, head, whole):
        (size, kind), call = divmod(head[0], 256), head[2]
        if self._is_freezing and kind == frames.DATA:
            self._frozen, self._is_freezing = call, False
        if call != self._frozen:
            self._to_server.send_nowait(whole)
            return
        self._held.append(whole)
        if kind == frames.RST_STREAM:
            self.reset_at = trio.current_time()
        elif size:
            # Only the window of the call stays shut.
            self._to_client.send_nowait(frames.window_update(0, size))


@pytest.fixture
async def node(autojump_clock, monkeypatch):
    monkeypatch.setattr("trio_extreme.embedded.grpc.http2.WINDOW", frames.DEFAULT_WINDOW)
    async with open_node(port=None, version="26.1") as opened:
        yield opened


@pytest.fixture
async def relay(node, nursery):
    return Relay(node, nursery)


@pytest.fixture
async def conn(node, relay):
    async with open_connection(node.settings, connect=relay.connect) as opened:
        yield opened
        assert_nothing_left(opened)
        assert opened.statistics().reconnects == 0


def large(name):
    """Return events that do not fit into the window of a call."""
    return [NewEvent(name, bytes(100_000)) for _ in range(3)]


async def stored(conn, stream="s"):
    return [event.type async for event in conn.read_stream(stream)]


@pytest.mark.parametrize("expected", [ANY, NO_STREAM])
async def test_an_append_in_a_stuck_call_is_written_once_in_another(relay, conn, expected):
    relay.freeze()
    await conn.append("s", large("a"), expected=expected)
    assert ATTEMPT <= relay.reset_at <= trio.current_time() < ATTEMPT + 2
    assert await stored(conn) == ["a"] * 3


@pytest.mark.parametrize("is_followed", [False, True])
async def test_a_stuck_call_is_reset_although_its_caller_has_left(relay, conn, is_followed):
    relay.freeze()
    with trio.move_on_after(1):
        await conn.append("s", large("a"))
    if is_followed:
        await conn.append("other", NewEvent("b"))
    else:
        await trio.sleep(ATTEMPT + 0.5)
    assert relay.reset_at <= trio.current_time() < ATTEMPT + 2


@pytest.mark.parametrize(("first", "pause"), [(large("a"), 1), ([NewEvent("a")], 6)], ids=["stuck", "silent and old"])
async def test_an_append_that_waits_for_the_next_call_does_not_overtake_the_retry(relay, conn, first, pause):
    relay.freeze()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(conn.append, "s", first)
        await trio.sleep(pause)
        await conn.append("s", NewEvent("b"))
    assert await stored(conn) == [*["a"] * len(first), "b"]


@pytest.mark.parametrize("expected", [ANY, NO_STREAM])
async def test_a_call_that_arrives_after_it_was_given_up_writes_nothing_twice(relay, conn, expected):
    relay.freeze()
    await conn.append("s", NewEvent("a"), expected=expected)
    await conn.append("s", NewEvent("b"))
    relay.thaw()
    await trio.sleep(1)
    assert await stored(conn) == ["a", "b"]


async def test_a_silent_batch_holds_up_other_appends_for_one_attempt(node, relay, conn, nursery):
    async def load():
        with pytest.raises(AppendsFailed, match="attempt_timeout") as failed:
            await conn.append_many([NewAppend(f"s-{n}", NewEvent("E")) for n in range(600)])
        failures.append(failed.value)

    failures = []
    node.faults.delay(0.1)
    nursery.start_soon(load)
    # The first append goes alone, and waits for its answer at this moment.
    await trio.sleep(0.05)
    relay.freeze()
    await trio.sleep(6)
    await conn.append("other", NewEvent("E"))
    assert trio.current_time() < 1.5 * ATTEMPT
    assert (list(failures[0].written), failures[0].in_doubt[0], failures[0].not_written[-1]) == ([0], 1, 599)


async def test_a_call_that_is_only_slow_is_kept(node):
    async with (
        open_link(node.connect, rate=15_000) as link,
        open_connection(node.settings, connect=link.connect) as conn,
    ):
        with trio.move_on_after(1):
            await conn.append("s", large("a"))
        await trio.sleep(2 * ATTEMPT)
        assert node.store.last_number("s") < 0
        await trio.sleep(2 * ATTEMPT)
        assert node.store.last_number("s") == 2
