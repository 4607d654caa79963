"""One connection: answers by id, two lanes, signs of life both ways, and the one cause of its end."""

import re
from contextlib import asynccontextmanager
from random import Random

import pytest
import trio
import trio.testing

from tests.engine.test_limiter import Sized
from tests.support.peer import ANONYMOUS, Peer, encode
from trio_extreme.engine.mailbox import Mailbox
from trio_extreme.engine.outbox import BATCH_SIZE, MAX_URGENT
from trio_extreme.engine.pending import PendingRequest, PendingSubscription, RequestLimiter, State
from trio_extreme.engine.session import LAST_READ, Session
from trio_extreme.errors import ConnectionLost, ProtocolError
from trio_extreme.model.notices import Counters
from trio_extreme.operations.resending import Resend
from trio_extreme.operations.subscribing import Subscribe
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import NO_CORRELATION

pytestmark = pytest.mark.usefixtures("autojump_clock")

ID = bytes(range(16))


class Opened(Session):
    """A session, with requests that cannot be asked for again."""

    def __init__(self, peer, settings, chance):
        self.counters = Counters()
        self.limiter = RequestLimiter()
        super().__init__(peer.stream, settings, self.counters, chance)

    def start(self, size=23):
        operation = Sized(size)
        operation.resend = Resend.NEVER
        request = PendingRequest(operation, b"", 30, self.limiter)
        request.wait()
        self.submit(request)
        return request

    def subscribe(self, credentials=b""):
        mailbox = Mailbox(10, 1000, lambda: None)
        operation = Subscribe("s", resolve_links=False)
        request = PendingSubscription(operation, credentials, 30, self.limiter, mailbox, lasting=False)
        request.wait()
        self.submit(request)
        return request

    def abandon(self, request):
        self.forget(request)
        request.abandon()


@asynccontextmanager
async def opened(peer, settings=ANONYMOUS, chance=None):
    session = Opened(peer, settings, chance or Random())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(session.run)
        yield session
        nursery.cancel_scope.cancel()
    assert peer.closed
    assert session.cause is not None


def quiet():
    """It keeps requests for the test; only signs of life are answered."""
    return Peer(mute=[Command.PING, Command.IDENTIFY_CLIENT])


async def ended(session):
    await session.ended.wait()
    assert session.cause is not None
    return session.cause


# --- sending


async def test_the_urgent_wait_behind_the_one_send_under_way_and_nothing_else():
    peer = quiet()
    peer.hold()
    async with opened(peer) as session:
        for _ in range(3):
            session.start(2 * BATCH_SIZE)
            await trio.testing.wait_all_tasks_blocked()
        peer.send(Command.HEARTBEAT_REQUEST, ID)
        await trio.testing.wait_all_tasks_blocked()
        peer.release()
        await trio.testing.wait_all_tasks_blocked()
        assert [request.command for request in peer.log] == [3, Command.HEARTBEAT_RESPONSE, 3, 3]
        assert peer.sends == [2 * BATCH_SIZE, 22 + 2 * BATCH_SIZE, 2 * BATCH_SIZE]


# --- signs of life


async def test_who_talks_is_not_asked():
    peer = quiet()
    async with opened(peer):
        for _ in range(100):
            await trio.sleep(1)
            peer.send(Command.PONG, ID)
        assert peer.log == []


@pytest.mark.parametrize("last_byte", [0, 1, 1.9, 2.1, 3, 3.9])
@pytest.mark.parametrize(("interval", "patience"), [(2, 3), (3, 1), (0.5, 4.5)])
async def test_silence_is_noticed_in_time(last_byte, interval, patience):
    """Interval and timeout count from the last byte, even if that is only part of a frame."""
    peer = Peer(mute=[Command.HEARTBEAT_REQUEST])
    settings = ANONYMOUS.replace(heartbeat_interval=interval, heartbeat_timeout=patience)
    async with opened(peer, settings) as session:
        await trio.sleep(last_byte)
        began = trio.current_time()
        if last_byte:
            peer.send_bytes(b"\x30")
        cause = await ended(session)
        assert trio.current_time() - began == pytest.approx(interval + patience)
    assert isinstance(cause, ConnectionLost)
    assert f"{interval + patience:g} s" in str(cause)


@pytest.mark.parametrize(("length", "seconds"), [(60_000_000, 5), (100_000_000, 7)], ids=["stored", "skipped"])
async def test_a_frame_whose_length_arrived_wrong_does_not_last_for_days(length, seconds):
    """Heartbeat responses are read as the rest of the frame, and must not keep the session alive."""
    peer = quiet()
    async with opened(peer) as session:
        session.start()
        request = await peer.receive()
        peer.send_bytes(length.to_bytes(4, "little") + bytes([Command.PONG, 0]) + request.correlation)
        began = trio.current_time()
        cause = await ended(session)
        assert trio.current_time() - began == pytest.approx(seconds)
    # These are the header and one heartbeat response, or two responses if the frame is skipped.
    assert "sent only 44 bytes of an unfinished frame in 5 s" in str(cause)


async def test_a_large_frame_over_a_slow_network_may_take_long():
    peer = Peer(mute=[Command.HEARTBEAT_REQUEST])
    async with opened(peer) as session:
        frame = encode(Command.PONG, ID, bytes(100_000))
        for start in range(0, len(frame), 256):
            peer.send_bytes(frame[start : start + 256])
            await trio.sleep(1)
        assert session.cause is None


async def test_a_peer_that_answers_at_the_last_moment():
    peer = Peer(mute=[Command.HEARTBEAT_REQUEST])
    async with opened(peer) as session:
        for _ in range(10):
            request = await peer.receive(Command.HEARTBEAT_REQUEST)
            await trio.sleep(2.999)
            peer.send(Command.HEARTBEAT_RESPONSE, request.correlation)
        assert session.cause is None


@pytest.mark.parametrize("later", [0, 2.4, 2.5, 2.9, 2.999])
async def test_a_program_that_stood_still_looks_before_it_gives_up(autojump_clock, later):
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
async def test_a_program_that_stands_still_again_and_again_loses_no_peer_that_talks(autojump_clock, work, pause):
    peer = quiet()
    async with opened(peer) as session:
        for _ in range(200):
            autojump_clock.jump(work)
            await trio.sleep(pause)
        assert session.cause is None
        assert Command.HEARTBEAT_REQUEST in [request.command for request in peer.log]


async def test_a_program_that_stood_still_gives_the_peer_as_long_as_it_would_have_had(autojump_clock):
    peer = Peer(mute=[Command.HEARTBEAT_REQUEST])
    async with opened(peer) as session:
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
async def test_a_program_that_stands_still_again_and_again_notices_silence(autojump_clock, work, pause):
    """Only the time in which the event loop runs counts as the peer's silence."""
    peer = Peer(mute=[Command.HEARTBEAT_REQUEST])
    async with opened(peer) as session:
        for _ in range(1000):
            autojump_clock.jump(work)
            await trio.sleep(pause)
            if session.cause is not None:
                break
        assert "silent" in str(session.cause)


STOOD_STILL = "this program blocked all tasks for"


async def test_who_was_cut_off_for_standing_still_is_told():
    """The reader and the watch run in random order."""
    for _ in range(10):
        cause = await cut_off_after(60, 0, "the server closed it; ")
        assert re.search(
            rf"{STOOD_STILL} (59\.[5-9]|60\.0) s, and servers disconnect silent clients: await", str(cause)
        )


async def test_who_is_cut_off_a_little_later_is_told_too():
    assert STOOD_STILL in str(await cut_off_after(60, 4.9, "the server closed it; "))


async def test_once_it_has_gone_well_for_a_while_it_is_no_reason_any_more():
    cause = await cut_off_after(60, 5.1, "the server closed it")
    assert STOOD_STILL not in str(cause)


async def test_a_short_while_is_no_reason():
    cause = await cut_off_after(0.49, 0, "the server closed it")
    assert STOOD_STILL not in str(cause)


async def test_the_last_time_counts(autojump_clock):
    peer = quiet()
    async with opened(peer) as session:
        for seconds in (60, 5, 30):
            await trio.sleep(1)
            autojump_clock.jump(seconds)
        await trio.sleep(1)
        peer.hang_up()
        assert re.search(rf"; {STOOD_STILL} (29\.[5-9]|30\.0) s", str(await ended(session)))


async def cut_off_after(seconds, later, words):
    """The cause, where the program stands still for so long and the peer closes so much later."""
    clock = trio.lowlevel.current_clock()
    assert isinstance(clock, trio.testing.MockClock)
    peer = quiet()
    async with opened(peer) as session:
        await trio.sleep(1)
        clock.jump(seconds)
        if later:
            await trio.sleep(later)
        peer.hang_up()
        cause = await ended(session)
    assert isinstance(cause, ConnectionLost)
    assert words in str(cause)
    return cause


async def test_answers_to_a_flood_of_heartbeats_are_bounded():
    peer = quiet()
    peer.hold()
    async with opened(peer) as session:
        session.start()
        await trio.testing.wait_all_tasks_blocked()
        flood = encode(Command.HEARTBEAT_REQUEST, ID) * MAX_URGENT
        for _ in range(3):
            peer.send_bytes(flood)
            await trio.testing.wait_all_tasks_blocked()
        subscription = session.subscribe()
        peer.release()
        await trio.testing.wait_all_tasks_blocked()
        commands = [request.command for request in peer.log]
        assert commands.count(Command.HEARTBEAT_RESPONSE) == MAX_URGENT
        # Nothing else is lost for that.
        assert subscription.state is State.SENT


# --- the end


async def test_it_ends_once():
    peer = quiet()
    async with opened(peer) as session:
        first = ProtocolError("first")
        session.end(first)
        session.end(ConnectionLost("second"))
        assert await ended(session) is first


@pytest.mark.parametrize(
    "error", [trio.BrokenResourceError(), OSError("the network is unreachable"), trio.ClosedResourceError()]
)
async def test_last_words_are_heard_where_sending_fails_first(error):
    peer = quiet()
    async with opened(peer) as session:
        slot = session.start()
        request = await peer.receive()
        peer.break_sending(error)
        session.start()
        await trio.sleep(LAST_READ / 2)
        peer.send(Command.PONG, request.correlation)
        peer.send(Command.BAD_REQUEST, NO_CORRELATION, b"  going\xff\n\x1b down ")
        cause = await ended(session)
        assert slot.answer is not None
    assert str(cause) == "the connection is lost: the server says: going\ufffd down"


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (trio.BrokenResourceError("broken"), "broken"),
        (trio.ClosedResourceError(), "ClosedResourceError"),
        (ConnectionResetError(104, "Connection reset by peer"), "reset by peer"),
    ],
)
async def test_reading_fails(error, words):
    peer = quiet()
    async with opened(peer) as session:
        await trio.testing.wait_all_tasks_blocked()
        peer.break_reading(error)
        cause = await ended(session)
    assert isinstance(cause, ConnectionLost)
    assert words in str(cause)
    assert cause.__cause__ is error


async def test_the_systems_own_words():
    peer = quiet()
    error = trio.BrokenResourceError("socket connection broken: …")
    error.__cause__ = ConnectionResetError(104, "Connection reset by peer")
    async with opened(peer) as session:
        await trio.testing.wait_all_tasks_blocked()
        peer.break_reading(error)
        assert str(await ended(session)).startswith(
            "the connection is lost: it broke ([Errno 104] Connection reset by peer)"
        )


async def test_the_peer_has_closed_before_anybody_of_us_has_looked():
    """The reader and the watch run in random order."""
    for _ in range(10):
        peer = quiet()
        peer.hang_up()
        async with opened(peer) as session:
            assert "the server closed it before it sent anything" in str(await ended(session))


# --- another protocol, and frames too large


@pytest.mark.parametrize(
    ("first_words", "hint"),
    [
        (b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n", "this is the port of the web interface"),
        (b"\x15\x03\x03\x00\x02\x02\x28", "it speaks TLS"),
        (b"\x16\x03\x01\x00\x05hello", "it speaks TLS"),
        (b"", "before it sent anything"),
    ],
)
@pytest.mark.parametrize("in_pieces", [False, True])
async def test_what_the_peer_probably_is(first_words, hint, in_pieces):
    peer = quiet()
    async with opened(peer) as session:
        size = 1 if in_pieces else len(first_words) or 1
        for start in range(0, len(first_words), size):
            peer.send_bytes(first_words[start : start + size])
            await trio.testing.wait_all_tasks_blocked()
            if session.cause is not None:
                break
        peer.hang_up()
        assert hint in str(await ended(session))
