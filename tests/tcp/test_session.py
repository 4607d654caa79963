"""One session: the order of sending, heartbeats, and the cause of its end."""

import re
from contextlib import asynccontextmanager

import pytest
import trio

from tests.support.lost import settle
from tests.support.peer import ANONYMOUS, Peer, encode
from tests.tcp.bare_session import BareSession
from trio_extreme.engine.pending import State
from trio_extreme.errors import ConnectionLost, ProtocolError
from trio_extreme.tcp.outbox import BATCH_SIZE, MAX_URGENT
from trio_extreme.tcp.session import LAST_READ
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import NO_CORRELATION

pytestmark = pytest.mark.usefixtures("autojump_clock")

ID = bytes(range(16))


@asynccontextmanager
async def opened(peer, settings=ANONYMOUS):
    session = BareSession(peer.stream, settings)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(session.run)
        yield session
        nursery.cancel_scope.cancel()
    assert peer.closed
    assert session.cause is not None


@pytest.fixture
def peer():
    return Peer(mute=[Command.PING])


@pytest.fixture
async def session(peer):
    async with opened(peer) as session:
        yield session


async def ended(session):
    await session.ended.wait()
    return session.cause


# --- sending


async def test_urgent_frames_wait_only_for_the_current_send(peer, session):
    peer.hold()
    for _ in range(3):
        session.start(2 * BATCH_SIZE)
        await settle()
    peer.send(Command.HEARTBEAT_REQUEST, ID)
    await settle()
    peer.release()
    await settle()
    assert [request.command for request in peer.log] == [3, Command.HEARTBEAT_RESPONSE, 3, 3]
    assert peer.sends == [2 * BATCH_SIZE, 22 + 2 * BATCH_SIZE, 2 * BATCH_SIZE]


# --- heartbeats


async def test_busy_peer_gets_no_heartbeats(peer, session):
    for _ in range(100):
        await trio.sleep(1)
        peer.send(Command.PONG, ID)
    assert peer.log == []


@pytest.mark.parametrize("last_byte", [0, 1, 1.9, 2.1, 3, 3.9])
@pytest.mark.parametrize(("interval", "limit"), [(2, 3), (3, 1), (0.5, 4.5)])
async def test_silence_is_noticed_in_time(last_byte, interval, limit):
    """Interval and timeout count from the last byte, even if that is only part of a frame."""
    peer = Peer(mute=[Command.HEARTBEAT_REQUEST])
    settings = ANONYMOUS.replace(heartbeat_interval=interval, heartbeat_timeout=limit)
    async with opened(peer, settings) as session:
        await trio.sleep(last_byte)
        began = trio.current_time()
        if last_byte:
            peer.send_bytes(b"\x30")
        cause = await ended(session)
        assert trio.current_time() - began == pytest.approx(interval + limit)
    assert isinstance(cause, ConnectionLost)
    assert f"{interval + limit:g} s" in str(cause)


@pytest.mark.parametrize(("length", "seconds"), [(60_000_000, 5), (100_000_000, 7)], ids=["stored", "skipped"])
async def test_frame_with_a_damaged_length_times_out(length, seconds, peer, session):
    """Heartbeat responses are read as the rest of the frame, and must not keep the session alive."""
    session.start()
    request = await peer.receive()
    peer.send_bytes(length.to_bytes(4, "little") + bytes([Command.PONG, 0]) + request.correlation)
    began = trio.current_time()
    cause = await ended(session)
    assert trio.current_time() - began == pytest.approx(seconds)
    # These are the header and one heartbeat response, or two responses if the frame is skipped.
    assert "sent only 44 bytes of an unfinished frame in 5 s" in str(cause)


async def test_a_large_frame_over_a_slow_network_may_take_long(peer, session):
    del peer.handlers[Command.HEARTBEAT_REQUEST]
    frame = encode(Command.PONG, ID, bytes(100_000))
    for start in range(0, len(frame), 256):
        peer.send_bytes(frame[start : start + 256])
        await trio.sleep(1)
    assert session.cause is None


async def test_heartbeat_answer_just_in_time_counts(peer, session):
    del peer.handlers[Command.HEARTBEAT_REQUEST]
    for _ in range(10):
        request = await peer.receive(Command.HEARTBEAT_REQUEST)
        await trio.sleep(2.999)
        peer.send(Command.HEARTBEAT_RESPONSE, request.correlation)
    assert session.cause is None


@pytest.mark.parametrize("later", [0, 2.4, 2.5, 2.9, 2.999])
async def test_answer_that_arrived_before_a_stall_counts(autojump_clock, later):
    """This holds with any time left, and in any order of the reader and the watch."""
    for _ in range(10):
        peer = Peer(mute=[Command.HEARTBEAT_REQUEST])
        async with opened(peer) as session:
            request = await peer.receive(Command.HEARTBEAT_REQUEST)
            await trio.sleep(later)
            # The answer arrives, and then the event loop is blocked for a minute.
            peer.send(Command.HEARTBEAT_RESPONSE, request.correlation)
            autojump_clock.jump(60)
            await trio.sleep(1)
            assert session.cause is None


@pytest.mark.parametrize("work", [0.1, 0.6, 1.2, 70])
@pytest.mark.parametrize("pause", [0.01, 1])
async def test_repeated_stalls_lose_no_live_peer(autojump_clock, work, pause, peer, session):
    for _ in range(200):
        autojump_clock.jump(work)
        await trio.sleep(pause)
    assert session.cause is None
    assert Command.HEARTBEAT_REQUEST in [request.command for request in peer.log]


async def test_stall_does_not_count_towards_the_heartbeat_timeout(autojump_clock, peer, session):
    del peer.handlers[Command.HEARTBEAT_REQUEST]
    await peer.receive(Command.HEARTBEAT_REQUEST)
    await trio.sleep(1)
    autojump_clock.jump(60)
    began = trio.current_time()
    cause = await ended(session)
    # It was asked for a sign of life a second before, and has three in all.
    assert trio.current_time() - began == pytest.approx(2, abs=0.5)
    assert "silent" in str(cause)


@pytest.mark.parametrize("work", [0.1, 0.6, 1.2, 7])
@pytest.mark.parametrize("pause", [0, 0.01, 1])
async def test_silence_is_noticed_despite_repeated_stalls(autojump_clock, work, pause, peer, session):
    """Only the time in which the event loop runs counts as the peer's silence."""
    del peer.handlers[Command.HEARTBEAT_REQUEST]
    for _ in range(1000):
        autojump_clock.jump(work)
        await trio.sleep(pause)
        if session.cause is not None:
            break
    assert "silent" in str(session.cause)


@pytest.mark.parametrize(
    ("stalls", "later", "reported"),
    [([60], 0, [60]), ([60], 4.9, [60]), ([60], 5.1, []), ([0.49], 0, []), ([60, 5, 30], 1, [30])],
)
async def test_hang_up_reports_the_last_stall_if_it_was_long_and_recent(stalls, later, reported, autojump_clock):
    """The reader and the watch run in random order."""
    for _ in range(10):
        async with opened(peer := Peer()) as session:
            for seconds in stalls:
                await trio.sleep(1)
                autojump_clock.jump(seconds)
            if later:
                await trio.sleep(later)
            peer.hang_up()
            cause = await ended(session)
        assert isinstance(cause, ConnectionLost)
        assert "the server closed it" in str(cause)
        found = re.findall(r"; this program blocked all tasks for (\S+) s, and servers disconnect silent", str(cause))
        assert list(map(float, found)) == pytest.approx(reported, abs=0.5)


async def test_answers_to_a_flood_of_heartbeats_are_bounded(peer, session):
    peer.hold()
    session.start()
    await settle()
    flood = encode(Command.HEARTBEAT_REQUEST, ID) * MAX_URGENT
    for _ in range(3):
        peer.send_bytes(flood)
        await settle()
    pending = session.start()
    peer.release()
    await settle()
    commands = [request.command for request in peer.log]
    assert commands.count(Command.HEARTBEAT_RESPONSE) == MAX_URGENT
    # Nothing else is lost for that.
    assert pending.state is State.SENT


# --- the end


async def test_first_cause_is_kept(peer, session):
    first = ProtocolError("first")
    session.end(first)
    session.end(ConnectionLost("second"))
    assert await ended(session) is first


@pytest.mark.parametrize(
    "error", [trio.BrokenResourceError(), OSError("the network is unreachable"), trio.ClosedResourceError()]
)
async def test_server_message_is_read_after_sending_fails(error, peer, session):
    pending = session.start()
    request = await peer.receive()
    peer.break_sending(error)
    session.start()
    await trio.sleep(LAST_READ / 2)
    peer.reply(request)
    peer.send(Command.BAD_REQUEST, NO_CORRELATION, b"  going\xff\n\x1b down ")
    cause = await ended(session)
    assert pending.answer is not None
    assert str(cause) == "the connection is lost: the server says: going\ufffd down"


@pytest.mark.parametrize(
    ("error", "inner", "words"),
    [
        (trio.BrokenResourceError("broken"), None, "broken"),
        (trio.ClosedResourceError(), None, "ClosedResourceError"),
        (ConnectionResetError(104, "Reset"), None, "[Errno 104] Reset"),
        (trio.BrokenResourceError("broken"), ConnectionResetError(104, "Reset"), "[Errno 104] Reset"),
    ],
)
async def test_failed_read_names_the_system_error(error, inner, words, peer, session):
    error.__cause__ = inner
    await settle()
    peer.break_reading(error)
    cause = await ended(session)
    assert isinstance(cause, ConnectionLost)
    assert str(cause).startswith(f"the connection is lost: it broke ({words})")
    assert cause.__cause__ is error


async def test_hang_up_before_the_first_read_is_reported():
    """The reader and the watch run in random order."""
    for _ in range(10):
        peer = Peer()
        peer.hang_up()
        async with opened(peer) as session:
            assert "the server closed it before it sent anything" in str(await ended(session))


# --- another protocol


@pytest.mark.parametrize(
    ("first_bytes", "hint"),
    [
        (b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n", "this is the port of the web interface"),
        (b"\x15\x03\x03\x00\x02\x02\x28", "it speaks TLS"),
        (b"\x16\x03\x01\x00\x05hello", "it speaks TLS"),
        (b"", "before it sent anything"),
    ],
)
@pytest.mark.parametrize("in_pieces", [False, True])
async def test_error_guesses_the_protocol_of_the_peer(first_bytes, hint, in_pieces, peer, session):
    size = 1 if in_pieces else len(first_bytes) or 1
    for start in range(0, len(first_bytes), size):
        peer.send_bytes(first_bytes[start : start + size])
        await settle()
        if session.cause is not None:
            break
    peer.hang_up()
    assert hint in str(await ended(session))
