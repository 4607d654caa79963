"""Concurrent calls across reconnects: their order, the limiter and timeouts."""

import pytest
import trio

from tests.engine.scripting import READ, SEARCH, SOON, WRITE, finish, serve, start
from tests.support.answers import event_read, written
from tests.support.grouping import CONNECT, confirmed
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.lost import AT_ONCE, MUCH_LATER, asked, block_writer, lose, open_over, settle
from tests.support.peer import Call, Peer
from trio_extreme import ANY, NewEvent, OperationTimedOut, OutcomeUnknown, open_connection
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

FRAME = 1000
"""About the size of a frame whose event has so much data."""


def numbers(peer):
    """Return the numbers of the `call_number` requests that a peer received, in order."""
    found = []
    for request in asked(peer):
        if request.command in {READ, WRITE}:
            message = request.message
            found.append(message.event_number if request.command == READ else message.expected_version)
    return found


async def call_number(nursery, conn, number):
    """Start a read for an even number, and an append with this expected version for an odd one."""
    if number % 2:
        return await start(nursery, conn.append, f"s-{number}", new_events(1), expected=number)
    return await start(nursery, conn.read_event, "s", number)


# --- order


async def test_next_session_sends_sent_then_queued_then_new_requests(nursery, peer, second):
    serve(second, READ, WRITE, SEARCH)
    async with open_over(peer, second, settings=SOON) as conn:
        calls = [await call_number(nursery, conn, number) for number in range(4)]
        await block_writer(peer)
        calls += [await call_number(nursery, conn, number) for number in range(4, 8)]
        await lose(peer)
        calls += [await call_number(nursery, conn, number) for number in range(8, 12)]
        await finish(*calls)
        await (await call_number(nursery, conn, 12)).value()
    assert numbers(peer) == list(range(4))
    assert numbers(second) == list(range(13))


async def test_max_in_flight_admits_requests_in_order(nursery, peer, second):
    async with open_over(peer, second, settings=SOON.replace(max_in_flight=4)) as conn:
        calls = [await call_number(nursery, conn, number) for number in range(6)]
        assert (conn.statistics().waiting, conn.statistics().queued_bytes) == (2, 0)
        await lose(peer)
        calls += [await call_number(nursery, conn, number) for number in range(6, 8)]
        now = conn.statistics()
        assert (now.in_flight, now.waiting) == (4, 4)
        for number in range(8):
            request = await second.receive()
            await settle()
            assert numbers(second) == list(range(min(number + 4, 8)))
            done = event_read() if request.command == READ else written()
            second.reply(request, done)
            await calls[number].value()


async def test_consumers_of_groups_come_before_all_requests(nursery, peer, second):
    """Consumers join their groups first, then safe retries, then searches."""
    serve(second, READ, WRITE, SEARCH)
    async with open_over(peer, second, settings=SOON) as conn:
        for each in (peer, second):
            each.always(CONNECT, Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION, confirmed())
        async with conn.subscribe_persistent("jobs", "g"):
            calls = [await call_number(nursery, conn, number) for number in range(3)]
            calls.append(await start(nursery, conn.append, "other", new_events(1), expected=ANY))
            await lose(peer)
            calls.append(await call_number(nursery, conn, 4))
            await finish(*calls)
    assert [request.command for request in asked(second)] == [
        CONNECT,
        *(READ, WRITE, READ, READ),
        SEARCH,
        WRITE,
        Command.UNSUBSCRIBE_FROM_STREAM,
    ]


# --- the limiter


async def test_requests_count_as_queued_while_offline(nursery, peer, second):
    serve(second, READ, WRITE, SEARCH)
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
        await finish(*calls)


def append_of(nursery, conn, size):
    return Call(nursery, conn.append, "s", NewEvent("t", bytes(size)), expected=3)


async def test_lost_session_frees_no_room_in_the_limiter(nursery):
    *peers, last = [Peer(mute=[Command.PING]) for _ in range(4)]
    serve(last, READ, WRITE, SEARCH)
    async with open_over(first := Peer(), *peers, last, settings=SOON.replace(max_queued_bytes=3 * FRAME)) as conn:
        await block_writer(first)
        calls = [append_of(nursery, conn, FRAME) for _ in range(30)]
        for peer in (first, *peers):
            if peer is not first:
                ping = await peer.receive(Command.PING)
                await block_writer(peer)
                peer.reply(ping)
            for _ in range(2):
                await settle()
                now = conn.statistics()
                assert (now.in_flight, now.waiting) == (2, 28)
                assert now.queued_bytes <= 3 * FRAME
                await lose(peer)
        last.reply(await last.receive(Command.PING))
        await finish(*calls)


# --- timeouts


@pytest.mark.parametrize("number", [0, 1])
async def test_request_that_times_out_as_a_session_begins_is_not_sent(number, nursery, autojump_clock):
    settings = AT_ONCE.replace(operation_timeout=8, attempt_timeout=10, heartbeat_interval=100)
    for _ in range(20):
        peer, second = Peer(), Peer(mute=[Command.PING])
        serve(second, READ, WRITE, SEARCH)
        async with open_over(peer, second, settings=settings) as conn:
            await lose(peer)
            call = await call_number(nursery, conn, number)
            await trio.sleep(6)
            ping = await second.receive(Command.PING)
            second.reply(ping)
            # Time passes while tasks are runnable, as it does with a real clock.
            autojump_clock.jump(2)
            try:
                await call.value()
                answered = True
            except OperationTimedOut:
                answered = False
            await settle()
            assert numbers(second) == ([number] if answered else [])


@pytest.mark.parametrize("number", [0, 1])
async def test_timeout_while_offline_is_unknown_only_for_a_sent_write(number, nursery, peer):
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
