"""Persistent subscriptions: acks and naks, those after an exception, and sending them when the block is left."""

from contextlib import suppress

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.support.following import UNSUBSCRIBE, take
from tests.support.grouping import ACK, CONNECT, GroupServer, delivery, id_of, opened
from tests.support.lost import block_writer
from tests.support.peer import ANONYMOUS, Call, ignore, open_to
from trio_extreme import (
    DropReason,
    InvalidArgument,
    NakAction,
    NewEvent,
    SubscriptionDropped,
    open_connection,
)
from trio_extreme.reading.persistent import MAX_UNSENT
from trio_extreme.wire.commands import Command

# --- acks and naks


async def test_acks_are_joined_until_the_next_write():
    async with opened(in_flight=100, then=range(20)) as group:
        for _ in range(10):
            await group.events.ack(await anext(group.events))
        assert await group.peer.acks_and_naks() == [("ack", list(range(10)))]
        await group.events.ack(*await group.take(3))
        await group.events.ack(*await group.take(7))
        assert (await group.peer.acks_and_naks())[1:] == [("ack", list(range(10, 20)))]
        assert group.counts == (0, 0, 0)


async def test_an_ack_of_a_batch_skips_events_that_were_acked_or_nacked():
    async with opened(in_flight=10, then=range(6)) as group:
        batch = await anext(group.events.batches())
        await group.events.ack(batch[1:3])
        await group.events.nak(batch[4:], action=NakAction.PARK)
        # Earlier acks and naks of these events stand.
        await group.events.ack(batch)
        assert await group.peer.acks_and_naks() == [("ack", [1, 2, 0, 3]), (NakAction.PARK, "", [4, 5])]
        assert group.counts == (0, 0, 4)


async def test_two_events_of_a_batch_with_one_id_get_one_ack():
    async with opened(in_flight=10) as group:
        await group.push(1)
        await group.push(2, id=id_of(1))
        batch = await anext(group.events.batches())
        assert [event.number for event in batch] == [1, 2]
        await group.events.ack(batch)
        assert await group.peer.acked() == [1]
        assert group.counts == (0, 0, 0)


async def test_naks_are_joined_by_action_and_message():
    async with opened(then=range(5)) as group:
        zero, one, two, three, four = await group.take(5)
        await group.events.nak(zero)
        await group.events.nak(one, action=NakAction.PARK, message="poison")
        await group.events.ack(two)
        await group.events.nak(three, action=NakAction.SKIP)
        await group.events.nak(four)
        assert await group.peer.acks_and_naks() == [
            ("ack", [2]),
            (NakAction.RETRY, "", [0, 4]),
            (NakAction.PARK, "poison", [1]),
            (NakAction.SKIP, "", [3]),
        ]


async def test_never_more_than_2000_ids_in_a_frame():
    async with opened(in_flight=5000, then=range(4500)) as group:
        await wait_all_tasks_blocked()
        await group.events.ack(*await anext(group.events.batches()), *await anext(group.events.batches()))
        assert [len(numbers) for _, numbers in await group.peer.acks_and_naks()] == [2000, 2000, 500]
        assert await group.peer.acked() == list(range(4500))


async def test_a_linked_event_is_acked_by_the_id_of_its_link():
    async with opened() as group:
        await group.push(70, link=7)
        (event,) = await group.take(1)
        assert (event.stream, event.number, event.checkpoint) == ("t", 70, 7)
        # The server waits for the id of the link, not of its target: pitfall 36.
        await group.events.ack(event.id)
        assert group.counts == (0, 1, 1)
        await group.events.ack(event.ack_id)
        assert await group.peer.acked() == [7]
        assert group.counts == (0, 0, 1)


async def test_only_the_first_ack_or_nak_of_a_delivery_counts():
    async with opened(then=(1, 2)) as group:
        first, second = await group.take(2)
        await group.events.ack(first, first)
        await group.events.ack(first)
        await group.events.nak(second)
        await group.events.ack(second.ack_id)
        assert await group.peer.acks_and_naks() == [("ack", [1]), (NakAction.RETRY, "", [2])]
        assert group.counts == (0, 0, 3)


async def ack_singly(group, *events):
    for event in events:
        await group.events.ack(event)


async def ack_together(group, *events):
    await group.events.ack(*events)


@pytest.mark.parametrize("ack", [ack_singly, ack_together])
async def test_an_ack_of_a_nacked_delivery_does_not_count_for_the_next_one(ack):
    async with opened(then=(1, 2)) as group:
        nacked, handled = await group.take(2)
        await group.events.nak(nacked)
        await group.push(1, retry=1)
        (again,) = await group.take(1)
        await ack(group, nacked, handled)
        assert await group.peer.acks_and_naks() == [(NakAction.RETRY, "", [1]), ("ack", [2])]
        assert group.counts == (0, 1, 1)
        await group.events.nak(again, action=NakAction.PARK)
        # The nak of the second delivery stands too.
        await group.push(1, retry=2)
        await ack(group, nacked, again)
        await group.events.ack(*await group.take(1))
        assert (await group.peer.acks_and_naks())[2:] == [(NakAction.PARK, "", [1]), ("ack", [1])]


async def test_an_earlier_delivery_can_be_acked_after_a_later_one_was_nacked():
    async with opened(then=(1,)) as group:
        (first,) = await group.take(1)
        await group.push(1, retry=1)
        (second,) = await group.take(1)
        await group.events.nak(second)
        await group.push(1, retry=2)
        await group.take(1)
        await group.events.ack(first)
        assert await group.peer.acks_and_naks() == [(NakAction.RETRY, "", [1]), ("ack", [1])]


async def test_old_naks_are_forgotten():
    async with opened(in_flight=2) as group:
        for number in range(20):
            await group.push(number)
            await group.events.nak(*await group.take(1))
        connection = group.events._buffer.connection
        assert connection is not None
        assert len(connection.nacked) == 4


async def test_empty_acks_and_naks_are_not_sent():
    """An empty ack would be an error to servers up to 21: pitfall 39."""
    async with opened() as group:
        await group.events.ack()
        await group.events.nak()
    assert await group.peer.acks_and_naks() == []


@pytest.mark.parametrize("event", [7, None, {}, [7], "1"])
async def test_only_events_can_be_acked_or_nacked(event):
    async with opened(then=(1,)) as group:
        (mine,) = await group.take(1)
        for method in (group.events.ack, group.events.nak):
            with pytest.raises(InvalidArgument, match="events must come from this subscription, not "):
                await method(mine, event)
        # The valid event was not acked either.
        assert group.counts == (0, 1, 0)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"action": 1}, r"action must be one of NakAction\.PARK, .*NakAction\.STOP, not 1"),
        ({"message": b"why"}, "message must be a string, not bytes"),
        ({"message": "x" * 70_000}, "message has 70,000 bytes in UTF-8; the limit is 65,536"),
        ({"message": "\ud800"}, "message: half of a surrogate pair"),
    ],
)
async def test_an_invalid_action_or_message_is_refused(options, message):
    async with opened(then=(1,)) as group:
        (event,) = await group.take(1)
        with pytest.raises(InvalidArgument, match=message):
            await group.events.nak(event, **options)
        assert group.counts == (0, 1, 0)


async def test_an_event_of_another_subscription_is_refused():
    async with opened(then=(1,)) as group, opened(then=(1,)) as other:
        (event,) = await other.take(1)
        await group.take(1)
        with pytest.raises(InvalidArgument, match="came through another subscription than that to group 'g'"):
            await group.events.ack(event)
        assert group.counts == (0, 1, 0)


async def test_a_cancelled_task_can_ack_and_nak():
    async with opened(then=(1, 2)) as group:
        first, second = await group.take(2)
        with trio.CancelScope() as scope:
            scope.cancel()
            await group.events.ack(first)
            await group.events.nak(second)
        assert await group.peer.acks_and_naks() == [("ack", [1]), (NakAction.RETRY, "", [2])]


async def test_acks_never_wait_behind_requests(nursery):
    """They wait only for the send that is in progress."""
    async with opened(then=(1, 2, 3)) as group:
        events = await group.take(3)
        await block_writer(group.peer)
        for _ in range(50):
            Call(nursery, group.conn.append, "t", NewEvent("happened", bytes(100_000)))
        await wait_all_tasks_blocked()
        await group.events.ack(*events)
        group.peer.handlers[Command.WRITE_EVENTS] = ignore
        assert (await group.peer.unblock_writer())[0] == ACK
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["sent", "left", "lost"])
async def test_too_many_unsent_acks_block_until_they_are_sent_or_dropped(how, nursery):
    """This back-pressure bounds memory if the peer stops reading."""
    async with opened(in_flight=20_000) as group:
        await group.push(*range(MAX_UNSENT))
        batches = [await anext(group.events.batches()) for _ in range(3)]
        await block_writer(group.peer)
        await group.events.ack(*batches[0], *batches[1])
        acking = Call(nursery, group.events.ack, *batches[2])
        await wait_all_tasks_blocked()
        assert not acking.done
        if how == "lost":
            group.peer.hang_up()
        elif how == "sent":
            group.peer.release()
            assert len(await group.peer.acked()) == MAX_UNSENT
        else:
            await group.leave()
        await acking.value()
        group.peer.release()


# --- on_error


async def fail(how, scope):
    """End the body that awaits this."""
    if how == "cancelled":
        scope.cancel()
        await trio.lowlevel.checkpoint()
    if how == "interrupted":
        raise KeyboardInterrupt
    if how == "an error":
        raise ZeroDivisionError


async def run_failing(how, taken, acked=0, **options):
    """Take this many of the events 1 to 4, fail, and return the server."""
    peer = GroupServer(then=(1, 2, 3, 4))
    async with open_to(peer) as conn:
        with trio.CancelScope() as scope, suppress(ZeroDivisionError, KeyboardInterrupt):
            async with conn.subscribe_persistent("s", "g", **options) as events:
                await events.ack([await anext(events) for _ in range(acked)])
                await take(events, taken - acked)
                await fail(how, scope)
    return peer


@pytest.mark.parametrize(("on_error", "action"), [(None, NakAction.RETRY), (NakAction.PARK, NakAction.PARK)])
async def test_on_error_naks_only_events_that_were_taken_and_not_acked(on_error, action):
    peer = await run_failing("an error", taken=3, acked=1, on_error=on_error)
    assert await peer.acks_and_naks() == [("ack", [1]), (action, "its consumer ended with ZeroDivisionError", [2, 3])]
    assert peer.commands()[-1] == UNSUBSCRIBE


@pytest.mark.parametrize("how", ["cancelled", "interrupted", "normally"])
async def test_on_error_naks_nothing_without_an_error(how):
    peer = await run_failing(how, taken=1, on_error=NakAction.PARK)
    assert await peer.acks_and_naks() == []


async def test_on_error_applies_to_the_event_of_a_cancelled_worker_too():
    peer = GroupServer(then=(1, 2))

    async def work(events):
        event = await anext(events)
        await trio.sleep(event.number)
        raise ZeroDivisionError

    async with open_to(peer) as conn:
        events = conn.subscribe_persistent("s", "g", on_error=NakAction.RETRY)
        with pytest.RaisesGroup(ZeroDivisionError):
            async with events, trio.open_nursery() as nursery:
                nursery.start_soon(work, events)
                nursery.start_soon(work, events)
    assert await peer.acks_and_naks() == [(NakAction.RETRY, "its consumer ended with ExceptionGroup", [1, 2])]


# --- leaving


@pytest.mark.parametrize("why", ["left", "overflow"])
async def test_acks_are_sent_before_unsubscribing(why):
    async with opened(then=(1, 2)) as group:
        await block_writer(group.peer)
        await group.events.ack(*await group.take(2))
        await (group.leave() if why == "left" else group.push(*range(3, 50)))
        assert await group.peer.unblock_writer() == [ACK, UNSUBSCRIBE]
        assert await group.peer.acked() == [1, 2]


@pytest.mark.parametrize("how", ["normally", "an error", "cancelled", "interrupted"])
async def test_acks_are_sent_before_the_connection_closes(how):
    """Both blocks are left at once: kurrentdbclient#7."""
    peer = GroupServer(then=(1, 2))
    with trio.CancelScope() as scope, suppress(ZeroDivisionError, KeyboardInterrupt):
        async with (
            open_connection(ANONYMOUS, connect=peer.connect) as conn,
            conn.subscribe_persistent("s", "g") as events,
        ):
            await events.ack(await anext(events), await anext(events))
            await fail(how, scope)
    assert await peer.acked() == [1, 2]
    assert peer.commands() == [CONNECT, ACK, UNSUBSCRIBE]


async def test_after_leaving_nothing_is_buffered_and_each_call_raises():
    async with opened(then=(1, 2, 3)) as group:
        (event,) = await group.take(1)
        await group.leave()
        assert group.counts == (0, 0, 0)
        await group.push(4)
        for ask in (group.events.__anext__, group.events.next_list, group.events.next_with_notices):
            with pytest.raises(SubscriptionDropped) as caught:
                await ask()
            assert caught.value.reason is DropReason.LEFT
        for method in (group.events.ack, group.events.nak):
            with pytest.raises(SubscriptionDropped, match="group 'g' of stream 's' was left"):
                await method(event)


async def test_the_statistics_of_the_connection_include_the_group():
    async with opened(in_flight=5, then=(1, 2, 3)) as group:
        await group.take(1)
        (now,) = group.conn.statistics().subscriptions
        assert (now.stream, now.group, now.buffered_events, now.held, now.ignored_acks) == ("s", "g", 2, 1, 0)
        assert now.buffered_bytes == 2 * len(delivery(1).SerializeToString())
        assert now.lag is None
        await group.take(2)
        assert group.conn.statistics().subscriptions[0].buffered_bytes == 0
