"""Requests: answers, cancellation and the limiter."""

import pytest
import trio
import trio.testing

from tests.support.answers import NotHandled, event_read, written
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.lost import AT_ONCE, answer_all, not_handled_by, open_over, settle
from tests.support.peer import ADMIN, ANONYMOUS, Call, Peer, answering, open_to
from trio_extreme import (
    ConnectionClosed,
    Credentials,
    FrameTooLarge,
    NewEvent,
    OperationTimedOut,
    OutcomeUnknown,
    ProtocolError,
    open_connection,
)
from trio_extreme.engine.pending import RETRY_DELAY
from trio_extreme.operations.reading import ReadEvent
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

READ_DONE = Command.READ_EVENT_COMPLETED
WRITE_DONE = Command.WRITE_EVENTS_COMPLETED


# --- calls


async def test_credentials_of_a_call_and_of_the_settings(nursery):
    peer = Peer()
    async with open_to(peer, ADMIN) as conn:
        answer_all(peer, Command.READ_EVENT, (READ_DONE, event_read()))
        await conn.read_event("s", 0)
        await conn.read_event("s", 0, credentials=Credentials("ops", "secret"))
        assert [request.credentials for request in peer.log[-2:]] == [ADMIN.credentials, Credentials("ops", "secret")]


async def test_an_answer_above_the_limit(nursery):
    peer = Peer()
    async with open_to(peer, ANONYMOUS.replace(max_frame_size=1024)) as conn:
        answer_all(peer, Command.READ_EVENT, (READ_DONE, event_read(data=bytes(2000))))
        answer_all(peer, Command.WRITE_EVENTS, (WRITE_DONE, bytes(2000)))
        with pytest.raises(FrameTooLarge):
            await conn.read_event("s", 0)
        # The answer was skipped, so the write may have succeeded or failed.
        events = new_events(1)
        with pytest.raises(OutcomeUnknown, match="max_frame_size") as info:
            await conn.append("s", events)
        assert info.value.event_ids == (events[0].id,)
        assert isinstance(info.value.__cause__, FrameTooLarge)
        await conn.ping()


# --- bytes that are none of this protocol


@pytest.mark.parametrize(
    "answer", [(READ_DONE, b"\xff\xff"), (Command.PONG, b""), (0x77, b""), (Command.NOT_HANDLED, b"\xff")]
)
async def test_an_answer_that_is_none(answer, nursery):
    """The call raises without a retry. The session ends, and other calls continue in the next one."""
    peer, second = Peer(), Peer()
    answer_all(second, Command.READ_EVENT, (READ_DONE, event_read(7)))
    async with open_over(peer, second) as conn:
        other = Call(nursery, conn.read_event, "other", 0)
        await peer.receive(Command.READ_EVENT)
        answer_all(peer, Command.READ_EVENT, answer)
        with pytest.raises(ProtocolError):
            await conn.read_event("s", 0)
        assert (await other.value()).number == 7
        await conn.ping()
    assert [request.message.event_stream_id for request in second.log[2:3]] == ["other"]
    assert second.commands() == [Command.READ_EVENT]


# --- cancelled calls


async def test_who_is_cancelled_already_sends_nothing():
    """Trio runs the caller and the writer in random order."""
    peer = Peer()
    async with open_to(peer) as conn:
        for _ in range(20):
            with trio.CancelScope() as scope:
                scope.cancel()
                await conn.append("s", new_events(1))
            assert scope.cancelled_caught
        await conn.ping()
    assert peer.commands() == []


# --- the limiter


async def test_so_many_at_once_and_in_order(nursery):
    peer = Peer()
    async with open_to(peer, ANONYMOUS.replace(max_in_flight=2)) as conn:
        calls = []
        for number in range(5):
            calls.append(Call(nursery, conn.read_event, "s", number))
            await settle()
        now = conn.statistics()
        assert (now.in_flight, now.waiting, now.queued_bytes) == (2, 3, 0)
        for number in range(5):
            request = await peer.receive()
            assert request.message.event_number == number
            await settle()
            assert len(peer.commands()) == min(number + 2, 5)
            peer.send(READ_DONE, request.correlation, event_read(number))
            await calls[number].value()


async def test_so_many_bytes_at_once(nursery):
    peer = Peer()
    async with open_to(peer, ANONYMOUS.replace(max_queued_bytes=1000, heartbeat_timeout=60)) as conn:
        answer_all(peer, Command.WRITE_EVENTS, (WRITE_DONE, written()))
        peer.hold()
        calls = []
        for size in (10, 900, 900, 5000, 10):
            calls.append(Call(nursery, conn.append, "s", NewEvent("t", bytes(size))))
            await settle()
        now = conn.statistics()
        # The first is with the socket, the second in the queue, and even the small one waits its turn.
        assert (now.in_flight, now.waiting) == (2, 3)
        assert 900 < now.queued_bytes <= 1000
        peer.release()
        for call in calls:
            await call.value()
        sizes = [len(request.payload) for request in peer.log if request.command == Command.WRITE_EVENTS]
        assert [size > 900 for size in sizes] == [False, True, True, True, False]


async def test_many_that_are_not_handled_are_no_more_at_once_than_may_be():
    peer = Peer()
    peer.handlers[Command.READ_EVENT] = lambda request: not_handled_by(peer, request, NotHandled.NotReady)
    async with open_to(peer, ANONYMOUS.replace(max_in_flight=3)) as conn, trio.open_nursery() as nursery:
        calls = [Call(nursery, conn.read_event, "s", 7) for _ in range(20)]
        for _ in range(50):
            await trio.sleep(0.1)
            assert conn.statistics().in_flight <= 3
        peer.handlers[Command.READ_EVENT] = answering(READ_DONE, event_read(7))(peer)
        for call in calls:
            assert (await call.value()).number == 7


@pytest.mark.parametrize("cancelled", [True, False])
async def test_who_waits_to_be_asked_again_can_be_stopped(cancelled):
    """The retry waits in the limiter, which an unanswered request fills."""
    peer = Peer()
    async with (
        trio.open_nursery() as nursery,
        open_to(peer, ANONYMOUS.replace(max_in_flight=1, attempt_timeout=100)) as conn,
    ):
        first = Call(nursery, conn.read_event, "s", 7)
        not_handled_by(peer, await peer.receive(Command.READ_EVENT), NotHandled.NotReady)
        second = Call(nursery, conn.read_event, "s", 8)
        await peer.receive(Command.READ_EVENT)
        await trio.sleep(1)
        assert conn.statistics().waiting == 1
        if cancelled:
            first.scope.cancel()
            second.scope.cancel()
        else:
            assert isinstance(await first.error(), OperationTimedOut)
            assert isinstance(await second.error(), OperationTimedOut)


async def test_who_waits_to_be_asked_again_goes_over_the_next_session(nursery):
    """It is sent after the requests that were in flight."""
    peer, second = Peer(), Peer()
    async with open_over(peer, second, settings=AT_ONCE.replace(max_in_flight=1)) as conn:
        first = Call(nursery, conn.read_event, "s", 7)
        not_handled_by(peer, await peer.receive(Command.READ_EVENT), NotHandled.NotReady)
        second_call = Call(nursery, conn.read_event, "s", 8)
        await peer.receive(Command.READ_EVENT)
        await trio.sleep(2 * RETRY_DELAY)
        peer.hang_up()
        for number, call in ((8, second_call), (7, first)):
            request = await second.receive(Command.READ_EVENT)
            second.send(READ_DONE, request.correlation, event_read(number))
            assert (await call.value()).number == number


@pytest.mark.parametrize("turns", range(1, 6))
async def test_retry_that_gets_room_as_a_session_begins_is_sent_once(turns, nursery):
    for _ in range(10):
        peer, second = Peer(), Peer(mute=[Command.PING])
        async with open_over(peer, second, settings=AT_ONCE.replace(max_in_flight=1)) as conn:
            retried = Call(nursery, conn.append, "s", new_events(1))
            not_handled_by(peer, await peer.receive(), NotHandled.NotReady)
            blocking = Call(nursery, conn.read_event, "s", 0)
            await trio.sleep(1)
            peer.hang_up()
            second.send(Command.PONG, (await second.receive(Command.PING)).correlation)
            for _ in range(turns):
                await trio.lowlevel.checkpoint()
            blocking.scope.cancel()
            await settle()
            assert second.commands().count(Command.WRITE_EVENTS) == 1
            assert conn.statistics().queued_bytes == 0
            retried.scope.cancel()


# --- reading ahead


def last_event():
    return ReadEvent("s", -1, resolve_links=True, require_master=False)


def calls_of(conn):
    return conn._engine.requests


async def test_nothing_is_begun_while_the_block_is_left(nursery):
    """Its last words are being sent, so that there still is a session."""
    peer = Peer()
    errors = []

    async def begin(conn):
        await trio.sleep(0.1)
        calls = calls_of(conn)
        slot = calls.begin(last_event(), None)
        assert slot is not None
        try:
            await calls.finish(slot, calls.deadline())
        except ConnectionClosed as error:
            errors.append(error)

    async with open_connection(ANONYMOUS, connect=peer.connect) as conn:
        peer.hold()
        nursery.start_soon(begin, conn)
    assert len(errors) == 1
    assert peer.commands() == []
    assert_nothing_left(conn)


async def test_a_request_above_the_limit_is_not_sent():
    peer = Peer()
    async with open_to(peer, ANONYMOUS.replace(max_frame_size=1024)) as conn:
        with pytest.raises(FrameTooLarge, match=r"1,0\d\d bytes; the limit is 1,024") as info:
            await conn.append("s", NewEvent("t", bytes(1000)))
        assert info.value.limit == 1024
        assert info.value.size > 1024
    assert peer.commands() == []
