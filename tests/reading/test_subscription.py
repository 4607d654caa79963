"""Behaviour that live and catch-up subscriptions share: the block, iterating, pushed events and errors."""

import pytest
import trio
import trio.testing
from trio.testing import wait_all_tasks_blocked

from tests.support.answers import Drop, appeared, dropped, page, pushed
from tests.support.following import (
    APPEARED,
    DROPPED,
    READ_COMPLETED,
    open_on,
    open_to_each,
    opened,
    play,
    take,
)
from tests.support.helpers import assert_nothing_left
from tests.support.peer import ANONYMOUS, Call, Peer, encode
from trio_extreme import (
    AccessDenied,
    ConnectionClosed,
    DropReason,
    ProtocolError,
    Reconnected,
    open_connection,
)
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import SKIPPED

pytestmark = [
    pytest.mark.usefixtures("autojump_clock"),
    pytest.mark.parametrize("kind", ["live", "catching up"]),
]


# --- its block


async def test_what_was_fetched_is_still_there_after_leaving(kind):
    async with opened(kind) as subscription:
        await subscription.push(5, 6, 7)
        assert await subscription.take(1) == [5]
        await subscription.events.__aexit__(None, None, None)
        assert await subscription.take(2) == [6, 7]
        assert (await subscription.end()).reason is DropReason.LEFT


async def test_left_while_another_task_waits_for_events(kind, nursery):
    async with opened(kind) as subscription:
        waiting = Call(nursery, subscription.events.__anext__)
        await wait_all_tasks_blocked()
        await subscription.events.__aexit__(None, None, None)
        assert (await waiting.error()).reason is DropReason.LEFT
    assert subscription.unsubscribed() == [subscription.request.correlation]


# --- events


async def test_in_lists(kind):
    async with opened(kind) as subscription:
        await subscription.push(5, 6)
        await subscription.push(7)
        batches = subscription.events.batches()
        assert aiter(batches) is batches
        assert [event.number for event in await anext(batches)] == [5, 6, 7]
        await subscription.push(8, 9)
        assert await subscription.take(1) == [8]
        assert [event.number for event in await anext(batches)] == [9]


async def test_with_notices_and_without_in_turns(kind):
    async with opened(kind) as subscription:
        items = subscription.events.with_notices()
        assert aiter(items) is items
        await subscription.push(5, 6, 7)
        assert await take(items, 1) == [5]
        assert await subscription.take(1) == [6]
        assert await take(items, 1) == [7]


async def test_a_task_that_was_refused_takes_no_notice_away(kind, nursery):
    """The waiting task gets its notice although another task tried to iterate."""
    first, second = Peer(), Peer()
    play(first)
    play(second)
    async with open_to_each(first, second) as conn:
        subscription = await open_on(first, conn, kind)
        items = subscription.events.with_notices()
        waiting = Call(nursery, items.__anext__)
        await wait_all_tasks_blocked()
        with pytest.raises(trio.BusyResourceError):
            await anext(items)
        first.hang_up()
        assert isinstance(await waiting.value(), Reconnected)
        await subscription.events.__aexit__(None, None, None)


async def test_what_is_buffered_is_counted(kind):
    async with opened(kind) as subscription:
        await subscription.push(5, 6)
        (box,) = subscription.conn.statistics().subscriptions
        assert (box.stream, box.buffered_events) == ("s", 2)
        assert box.buffered_bytes == 2 * len(appeared(5).SerializeToString())
        assert repr(subscription.events).endswith("to stream 's': 2 events buffered>")
        await subscription.take(1)
        (box,) = subscription.conn.statistics().subscriptions
        assert (box.buffered_events, box.buffered_bytes) == (0, 0)


# --- how it ends


async def test_the_server_ends_it(kind):
    async with opened(kind) as subscription:
        drop = encode(DROPPED, subscription.request.correlation, dropped(Drop.AccessDenied))
        events = pushed(subscription.request, 5, 6), pushed(subscription.request, 7)
        subscription.peer.send_bytes(events[0] + drop + events[1])
        assert await subscription.take(2) == [5, 6]
        assert isinstance(await subscription.end(), AccessDenied)


async def test_the_connections_block_is_left(kind, nursery):
    peer = Peer()
    play(peer)
    async with open_connection(ANONYMOUS, connect=peer.connect) as conn:
        waiting = await open_on(peer, conn, kind)
        call = Call(nursery, waiting.events.__anext__)
        holding = await open_on(peer, conn, kind)
        await holding.push(5)
    assert isinstance(await call.error(), ConnectionClosed)
    assert await holding.take(1) == [5]
    assert isinstance(await holding.end(), ConnectionClosed)
    for subscription in (waiting, holding):
        await subscription.events.__aexit__(None, None, None)
    assert_nothing_left(conn)


async def test_an_end_is_a_checkpoint_and_an_error_of_its_own_each_time(kind):
    async with opened(kind) as subscription:
        subscription.send(DROPPED, dropped(Drop.AccessDenied))
        errors = []
        for _ in range(3):
            with trio.testing.assert_checkpoints(), pytest.raises(AccessDenied) as info:
                await anext(subscription.events)
            errors.append(info.value)
        assert len(set(map(id, errors))) == 3


# --- invalid frames

GARBAGE = [
    pytest.param(APPEARED, b"\xff\xff", id="garbage"),
    pytest.param(APPEARED, b"", id="no event"),
    pytest.param(APPEARED, 2 * appeared(7).SerializeToString(), id="two events"),
    pytest.param(DROPPED, b"\xff\xff", id="a drop that is none"),
    pytest.param(SKIPPED, b"", id="what no server calls a command"),
    pytest.param(Command.PONG, b"", id="something else"),
    pytest.param(READ_COMPLETED, page([], 1).SerializeToString(), id="an answer to something else"),
]


@pytest.mark.parametrize("before", [(), (5, 6)])
@pytest.mark.parametrize(("command", "body"), GARBAGE)
async def test_events_before_garbage_are_handed_out(kind, command, body, before):
    """The session ends too, because the peer's later frames cannot be trusted."""
    first, second = Peer(), Peer()
    play(first)
    play(second)
    async with open_to_each(first, second) as conn:
        subscription = await open_on(first, conn, kind)
        bad = encode(command, subscription.request.correlation, body)
        first.send_bytes(pushed(subscription.request, *before) + bad + pushed(subscription.request, 8))
        assert await subscription.take(len(before)) == list(before)
        assert isinstance(await subscription.end(), ProtocolError)
        await conn.ping()
        assert first.closed
        assert conn.statistics().reconnects == 1
        await subscription.events.__aexit__(None, None, None)


async def test_garbage_from_a_lost_session_does_not_end_the_next_one(kind):
    first, second = Peer(), Peer()
    play(first)
    play(second)
    async with open_to_each(first, second) as conn:
        subscription = await open_on(first, conn, kind)
        subscription.send(APPEARED, b"\xff\xff")
        await wait_all_tasks_blocked()
        first.hang_up()
        await trio.sleep(1)
        assert isinstance(await subscription.end(), ProtocolError)
        await trio.sleep(1)
        assert not second.closed
        assert conn.statistics().reconnects == 1
        await subscription.events.__aexit__(None, None, None)
