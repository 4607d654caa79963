"""Concurrent calls across reconnects: their order, the limiter and timeouts."""

import pytest
import trio

from tests.support.answers import confirm, event_read, written
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.kinds import NO_STREAM_YET, READ_BACKWARD
from tests.support.lost import AT_ONCE, MUCH_LATER, answer_all, asked, block_writer, lose, open_over, settle
from tests.support.peer import Call, Peer
from trio_extreme import (
    ANY,
    NewEvent,
    OperationTimedOut,
    OutcomeUnknown,
    open_connection,
)
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

READ, READ_DONE = Command.READ_EVENT, Command.READ_EVENT_COMPLETED
WRITE, WRITE_DONE = Command.WRITE_EVENTS, Command.WRITE_EVENTS_COMPLETED
SOON = AT_ONCE.replace(reconnect_delay=1, max_reconnect_delay=1)
FRAME = 1000
"""About the size of a frame whose event has so much data."""


def answer_everything(peer):
    answer_all(peer, READ, (READ_DONE, event_read()))
    answer_all(peer, WRITE, (WRITE_DONE, written()))
    answer_all(peer, READ_BACKWARD, NO_STREAM_YET)


def numbers(peer):
    """Return the numbers of the `call_number` requests that a peer received, in order."""
    found = []
    for request in asked(peer):
        if request.command in {READ, WRITE}:
            message = request.message
            found.append(message.event_number if request.command == READ else message.expected_version)
    return found


async def call_number(nursery, conn, number):
    """A read, or an append that a number protects; its request has gone as far as it can."""
    if number % 2:
        call = Call(nursery, conn.append, "s", new_events(1), expected=number)
    else:
        call = Call(nursery, conn.read_event, "s", number)
    await settle()
    return call


async def finish(calls):
    for call in calls:
        await call.value()


# --- order


async def test_first_what_was_sent_then_what_was_queued_then_what_is_new(nursery):
    peer, second = Peer(), Peer()
    answer_everything(second)
    async with open_over(peer, second, settings=SOON) as conn:
        calls = [await call_number(nursery, conn, number) for number in range(4)]
        await block_writer(peer)
        calls += [await call_number(nursery, conn, number) for number in range(4, 8)]
        await lose(peer)
        calls += [await call_number(nursery, conn, number) for number in range(8, 12)]
        await finish(calls)
        await (await call_number(nursery, conn, 12)).value()
    assert numbers(peer) == list(range(4))
    assert numbers(second) == list(range(13))


async def test_who_waits_in_the_limiter_comes_after_who_is_inside(nursery):
    peer, second = Peer(), Peer()
    async with open_over(peer, second, settings=SOON.replace(max_in_flight=4)) as conn:
        calls = [await call_number(nursery, conn, number) for number in range(6)]
        await lose(peer)
        calls += [await call_number(nursery, conn, number) for number in range(6, 8)]
        now = conn.statistics()
        assert (now.in_flight, now.waiting) == (4, 4)
        for number in range(8):
            request = await second.receive()
            assert numbers(second)[number] == number
            done = event_read() if request.command == READ else written()
            second.send(request.command + 1, request.correlation, done)
            await calls[number].value()
    assert numbers(second) == list(range(8))


async def let_in(peer):
    """Answer the ping of the handshake."""
    ping = await peer.receive(Command.PING)
    peer.send(Command.PONG, ping.correlation)
    await settle()


async def let_in_and_block(peer):
    """Answer the ping of the handshake, and take nothing any more."""
    ping = await peer.receive(Command.PING)
    await block_writer(peer)
    peer.send(Command.PONG, ping.correlation)
    await settle()


async def test_subscriptions_come_before_all_requests(nursery):
    """Subscriptions are sent first, then safe retries, then searches."""
    peer, second = Peer(), Peer()
    answer_everything(second)
    async with open_over(peer, second, settings=SOON) as conn:
        nursery.start_soon(confirm, peer)
        async with conn.subscribe_live("live"):
            calls = [await call_number(nursery, conn, number) for number in range(3)]
            calls.append(Call(nursery, conn.append, "other", new_events(1), expected=ANY))
            await settle()
            await lose(peer)
            calls.append(await call_number(nursery, conn, 4))
            nursery.start_soon(confirm, second)
            await finish(calls)
    assert [request.command for request in asked(second)] == [
        Command.SUBSCRIBE_TO_STREAM,
        *(READ, WRITE, READ, READ),
        READ_BACKWARD,
        WRITE,
        Command.UNSUBSCRIBE_FROM_STREAM,
    ]


# --- the limiter


async def test_places_and_bytes_while_there_is_no_session(nursery):
    """Requests that wait for a retry count as queued again."""
    peer, second = Peer(), Peer()
    answer_everything(second)
    async with open_over(peer, second, settings=SOON.replace(max_in_flight=6)) as conn:
        calls = [append_of(nursery, conn, FRAME) for _ in range(4)]
        await settle()
        assert conn.statistics().queued_bytes == 0
        size = sum(len(request.payload) + 22 for request in peer.unanswered())
        await lose(peer)
        now = conn.statistics()
        assert (now.in_flight, now.waiting, now.queued_bytes) == (4, 0, size)
        calls += [append_of(nursery, conn, FRAME) for _ in range(4)]
        await settle()
        now = conn.statistics()
        assert (now.in_flight, now.waiting, now.queued_bytes) == (6, 2, size * 6 // 4)
        await finish(calls)


def append_of(nursery, conn, size):
    return Call(nursery, conn.append, "s", NewEvent("t", bytes(size)), expected=3)


async def test_a_lost_session_lets_nobody_in(nursery):
    """Queued requests keep their room until the next session."""
    *peers, last = [Peer(mute=[Command.PING]) for _ in range(4)]
    answer_everything(last)
    async with open_over(first := Peer(), *peers, last, settings=SOON.replace(max_queued_bytes=3 * FRAME)) as conn:
        await block_writer(first)
        calls = [append_of(nursery, conn, FRAME) for _ in range(30)]
        for peer in (first, *peers):
            if peer is not first:
                await let_in_and_block(peer)
            for _ in range(2):
                await settle()
                now = conn.statistics()
                assert (now.in_flight, now.waiting) == (2, 28)
                assert now.queued_bytes <= 3 * FRAME
                await lose(peer)
        await let_in(last)
        await finish(calls)


# --- timeouts


@pytest.mark.parametrize("number", [0, 1])
async def test_out_of_time_in_the_moment_a_session_comes(number, nursery, autojump_clock):
    """The tasks run in random order, but a request that has timed out is never sent."""
    settings = AT_ONCE.replace(operation_timeout=8, attempt_timeout=10, heartbeat_interval=100)
    for _ in range(20):
        peer, second = Peer(), Peer(mute=[Command.PING])
        answer_everything(second)
        async with open_over(peer, second, settings=settings) as conn:
            await lose(peer)
            call = await call_number(nursery, conn, number)
            await trio.sleep(6)
            ping = await second.receive(Command.PING)
            second.send(Command.PONG, ping.correlation)
            # Time passes while everybody has something to do, as it does outside of tests.
            autojump_clock.jump(2)
            try:
                await call.value()
                came = True
            except OperationTimedOut:
                came = False
            await settle()
            assert numbers(second) == ([number] if came else [])


@pytest.mark.parametrize("number", [0, 1])
async def test_out_of_time_while_it_waits_for_a_session(number, nursery):
    """A read has changed nothing; a write that was sent may have."""
    peer = Peer()
    async with open_connection(MUCH_LATER, connect=peer.connect) as conn:
        call = await call_number(nursery, conn, number)
        await lose(peer)
        unsent = await call_number(nursery, conn, number)
        error = await call.error()
        assert isinstance(error, OutcomeUnknown if number else OperationTimedOut)
        assert "there is no connection at the moment" in str(error)
        assert isinstance(await unsent.error(), OperationTimedOut)
        assert trio.current_time() == pytest.approx(MUCH_LATER.operation_timeout)
        assert_nothing_left(conn)
