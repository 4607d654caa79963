"""Behaviour that live and catch-up subscriptions share: the block, iterating, pushed events and errors."""

import pytest
import trio
import trio.testing
from trio.testing import wait_all_tasks_blocked

from tests.support.answers import Drop, appeared, dropped, page, pushed
from tests.support.following import APPEARED, DROPPED, READ_COMPLETED, open_on, opened, take
from tests.support.helpers import assert_nothing_left
from tests.support.peer import ANONYMOUS, Call, encode
from trio_extreme import AccessDenied, ConnectionClosed, DropReason, ProtocolError, Reconnected, open_connection
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import SKIPPED

pytestmark = pytest.mark.parametrize("kind", ["live", "catching up"])


# --- its block


async def test_fetched_events_can_be_taken_after_leaving(kind):
    async with opened(kind) as subscription:
        await subscription.push(5, 6, 7)
        assert await subscription.numbers(1) == [5]
        await subscription.leave()
        assert await subscription.numbers(2) == [6, 7]
        assert (await subscription.error()).reason is DropReason.LEFT


async def test_leaving_wakes_a_task_that_waits_for_events(kind, nursery):
    async with opened(kind) as subscription:
        waiting = Call(nursery, subscription.events.__anext__)
        await wait_all_tasks_blocked()
        await subscription.leave()
        assert (await waiting.error()).reason is DropReason.LEFT
    assert subscription.peer.unsubscribed() == [subscription.correlation]


# --- events


async def test_batches_have_all_events_that_arrived(kind):
    async with opened(kind) as subscription:
        await subscription.push(5, 6)
        await subscription.push(7)
        batches = subscription.events.batches()
        assert aiter(batches) is batches
        assert [event.number for event in await anext(batches)] == [5, 6, 7]
        await subscription.push(8, 9)
        assert await subscription.numbers(1) == [8]
        assert [event.number for event in await anext(batches)] == [9]


async def test_iterating_with_and_without_notices_can_alternate(kind):
    async with opened(kind) as subscription:
        items = subscription.events.with_notices()
        assert aiter(items) is items
        await subscription.push(5, 6, 7)
        assert await take(items, 1) == [5]
        assert await subscription.numbers(1) == [6]
        assert await take(items, 1) == [7]


async def test_a_refused_second_task_does_not_cost_the_first_its_notice(kind, nursery, second):
    async with opened(kind, second.serve()) as subscription:
        items = subscription.events.with_notices()
        waiting = Call(nursery, items.__anext__)
        await wait_all_tasks_blocked()
        with pytest.raises(trio.BusyResourceError):
            await anext(items)
        subscription.peer.hang_up()
        assert isinstance(await waiting.value(), Reconnected)


async def test_statistics_count_buffered_events(kind):
    async with opened(kind) as subscription:
        await subscription.push(5, 6)
        (box,) = subscription.conn.statistics().subscriptions
        assert (box.stream, box.buffered_events) == ("s", 2)
        assert box.buffered_bytes == 2 * len(appeared(5).SerializeToString())
        assert repr(subscription.events).endswith("to stream 's': 2 events buffered>")
        await subscription.numbers(1)
        (box,) = subscription.conn.statistics().subscriptions
        assert (box.buffered_events, box.buffered_bytes > 0) == (0, True)
        await subscription.numbers(1)
        with trio.move_on_after(0.1):
            await anext(subscription.events)
        (box,) = subscription.conn.statistics().subscriptions
        assert (box.buffered_events, box.buffered_bytes) == (0, 0)


# --- how it ends


async def test_a_drop_is_raised_after_the_events_before_it(kind):
    async with opened(kind) as subscription:
        drop = encode(DROPPED, subscription.correlation, dropped(Drop.AccessDenied))
        events = pushed(subscription, 5, 6), pushed(subscription, 7)
        subscription.peer.send_bytes(events[0] + drop + events[1])
        assert await subscription.numbers(2) == [5, 6]
        assert isinstance(await subscription.error(), AccessDenied)


async def test_closing_the_connection_raises_after_the_buffered_events(kind, nursery, peer):
    peer.serve()
    async with open_connection(ANONYMOUS, connect=peer.connect) as conn:
        waiting = await open_on(peer, conn, kind)
        call = Call(nursery, waiting.events.__anext__)
        holding = await open_on(peer, conn, kind)
        await holding.push(5)
    assert isinstance(await call.error(), ConnectionClosed)
    assert await holding.numbers(1) == [5]
    assert isinstance(await holding.error(), ConnectionClosed)
    for subscription in (waiting, holding):
        await subscription.leave()
    assert_nothing_left(conn)


async def test_each_call_after_the_end_is_a_checkpoint_and_raises_a_new_error(kind):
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
    pytest.param(DROPPED, b"\xff\xff", id="invalid drop"),
    pytest.param(SKIPPED, b"", id="internal command"),
    pytest.param(Command.PONG, b"", id="something else"),
    pytest.param(READ_COMPLETED, page([], 1).SerializeToString(), id="an answer to something else"),
]


@pytest.mark.parametrize("before", [(), (5, 6)])
@pytest.mark.parametrize(("command", "body"), GARBAGE)
async def test_events_before_garbage_are_handed_out(kind, command, body, before, second):
    """The session ends too, because the peer's later frames cannot be trusted."""
    async with opened(kind, second.serve()) as subscription:
        bad = encode(command, subscription.correlation, body)
        subscription.peer.send_bytes(pushed(subscription, *before) + bad + pushed(subscription, 8))
        assert await subscription.numbers(len(before)) == list(before)
        assert isinstance(await subscription.error(), ProtocolError)
        await subscription.conn.ping()
        assert subscription.peer.closed
        assert subscription.conn.statistics().reconnects == 1


async def test_garbage_from_a_lost_session_does_not_end_the_next_one(kind, second):
    async with opened(kind, second.serve()) as subscription:
        subscription.send(APPEARED, b"\xff\xff")
        await wait_all_tasks_blocked()
        await subscription.peer.disconnect()
        assert isinstance(await subscription.error(), ProtocolError)
        await trio.sleep(1)
        assert not second.closed
        assert subscription.conn.statistics().reconnects == 1
