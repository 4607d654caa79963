"""Persistent subscriptions: entering, and what is handed out, to one consumer or several."""

from uuid import UUID, uuid4

import pytest
import trio
import trio.testing
from trio.testing import wait_all_tasks_blocked

from tests.support.answers import Drop, NotHandled, dropped, not_handled
from tests.support.following import DROPPED, UNSUBSCRIBE, open_to_each
from tests.support.grouping import (
    ACK,
    APPEARED,
    CONFIRMATION,
    CONNECT,
    GroupServer,
    confirmed,
    delivery,
    frames,
    id_of,
    opened,
)
from tests.support.peer import ANONYMOUS, Call, encode, open_to
from trio_extreme import (
    AccessDenied,
    BadRequest,
    Credentials,
    FrameTooLarge,
    GroupNotFound,
    NotMaster,
    ProtocolError,
    StreamDeleted,
    TooManyConsumers,
)
from trio_extreme.model.events import TOMBSTONE_TYPE
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

OPS = Credentials("ops", "secret")


# --- entering


async def test_the_frames_of_a_consumer():
    """The group's name to connect, the confirmed id to ack: pitfall 38. Credentials on all but the unsubscribing."""
    peer = GroupServer(subscription_id="s::g, as the server calls it", then=(7,))
    async with (
        open_to(peer) as conn,
        conn.subscribe_persistent("s", "g", in_flight=3, credentials=OPS) as events,
    ):
        assert repr(events) == "<PersistentSubscription to group 'g' of stream 's': 1 events buffered>"
        assert (events.stream, events.group) == ("s", "g")
        await events.ack(await anext(events))
    connect, ack, leave = [request for request in peer.log if request.command in {CONNECT, ACK, UNSUBSCRIBE}]
    assert connect.message == schema.ConnectToPersistentSubscription(
        subscription_id="g", event_stream_id="s", allowed_in_flight_messages=3
    )
    assert ack.message == schema.PersistentSubscriptionAckEvents(
        subscription_id="s::g, as the server calls it", processed_event_ids=[id_of(7)]
    )
    assert (connect.credentials, ack.credentials, leave.credentials) == (OPS, OPS, None)
    assert connect.correlation == ack.correlation == leave.correlation


@pytest.mark.parametrize(
    ("command", "answer", "kind"),
    [
        (DROPPED, dropped(Drop.NotFound), GroupNotFound),
        (DROPPED, dropped(Drop.SubscriberMaxCountReached), TooManyConsumers),
        (DROPPED, dropped(Drop.AccessDenied), AccessDenied),
        (Command.BAD_REQUEST, b"no", BadRequest),
        (Command.NOT_HANDLED, not_handled(NotHandled.NotMaster), NotMaster),
    ],
)
async def test_a_refusal_is_raised_at_entering(command, answer, kind, peer):
    """There is no retry, because no earlier connection of ours can be the cause."""
    peer.always(CONNECT, command, answer)
    async with open_to(peer) as conn:
        with pytest.raises(kind):
            await conn.subscribe_persistent("s", "g").__aenter__()
        assert trio.current_time() == 0
    assert peer.commands() == [CONNECT]


async def test_events_before_the_confirmation_are_kept(nursery):
    peer = GroupServer()
    del peer.handlers[CONNECT]
    async with open_to(peer) as conn:
        events = conn.subscribe_persistent("s", "g")
        entering = Call(nursery, events.__aenter__)
        request = await peer.receive(CONNECT)
        peer.send_bytes(frames(request.correlation, 1, 2))
        await wait_all_tasks_blocked()
        assert not entering.done
        confirmation = encode(CONFIRMATION, request.correlation, confirmed())
        peer.send_bytes(frames(request.correlation, 3) + confirmation + frames(request.correlation, 4))
        await entering.value()
        assert [(await anext(events)).number for _ in range(4)] == [1, 2, 3, 4]
        await events.ack(*[UUID(bytes_le=id_of(number)) for number in (1, 2, 3, 4)])
        await events.__aexit__(None, None, None)
    assert await peer.acked() == [1, 2, 3, 4]


@pytest.mark.parametrize("payload", [b"\xff\xff", b"\x12\x01\xff"])
async def test_an_invalid_confirmation_is_a_protocol_error(payload, peer):
    """The payload is invalid, or its subscription id is not UTF-8."""
    peer.always(CONNECT, CONFIRMATION, payload)
    async with open_to_each(peer) as conn:
        with pytest.raises(ProtocolError):
            await conn.subscribe_persistent("s", "g").__aenter__()


# --- events


async def test_events_have_their_ids_and_retry_counts():
    async with opened(then=(5,)) as group:
        await group.push(6, retry=3)
        await group.push(7, retry=None)
        first, second, third = await group.take(3)
        assert [first.number, second.number, third.number] == [5, 6, 7]
        assert [first.retry_count, second.retry_count, third.retry_count] == [0, 3, None]
        assert first.ack_id == first.id == UUID(bytes_le=id_of(5))
        assert (first.stream, first.link, first.position, first.checkpoint) == ("s", None, None, 5)
        assert first.resolved


async def test_retry_counts_may_be_missing_within_a_chunk():
    """From 22.6: the first delivery has no count, later ones have, also within one chunk."""
    async with opened() as group:
        early, late = frames(group.correlation, 1, retry=None), frames(group.correlation, 2, retry=1)
        group.peer.send_bytes(early + late + early.replace(id_of(1), id_of(3)))
        assert [event.retry_count for event in await group.take(3)] == [None, 1, None]


async def test_a_link_without_its_target_is_delivered_and_acked():
    """Servers leave out the event: pitfall 37."""
    async with opened() as group:
        pushed = delivery(70, link=7)
        pushed.event.ClearField("event")
        group.send(APPEARED, pushed)
        (event,) = await group.take(1)
        assert (event.resolved, event.stream, event.number) == (False, "s", 7)
        await group.events.ack(event)
        assert await group.peer.acked() == [7]


async def test_batches_have_all_events_that_arrived():
    async with opened(in_flight=200, then=range(100)) as group:
        batches = group.events.batches()
        with trio.testing.assert_checkpoints():
            first = await anext(batches)
        assert [event.number for event in first] == list(range(100))
        await group.push(100, 101)
        await group.push(102)
        assert (await group.take(1))[0].number == 100
        assert [event.number for event in await anext(batches)] == [101, 102]


async def test_a_cancelled_step_loses_nothing():
    async with opened(then=(1, 2, 3)) as group:
        for ask in (group.events.__anext__, group.events.next_list, group.events.next_with_notices):
            with trio.CancelScope() as scope:
                scope.cancel()
                await ask()
            assert scope.cancelled_caught
        assert await group.numbers(1) == [1]
        with trio.CancelScope() as scope:
            scope.cancel()
            await anext(group.events)
        assert await group.numbers(2) == [2, 3]
        with trio.move_on_after(1) as scope:
            await anext(group.events)
        assert scope.cancelled_caught
        await group.push(4)
        assert await group.numbers(1) == [4]


async def test_a_loop_that_never_waits_lets_others_run(monkeypatch):
    """`TURN` is patched because the mock clock stands still in such a loop."""
    monkeypatch.setattr("trio_extreme.reading.persistent.TURN", -1.0)
    turns = 0

    async def other():
        nonlocal turns
        while True:
            await trio.lowlevel.checkpoint()
            turns += 1

    async with opened(in_flight=2000, then=range(1000)) as group, trio.open_nursery() as nursery:
        await trio.sleep(1)
        nursery.start_soon(other)
        for _ in range(1000):
            await group.events.ack(await anext(group.events))
        nursery.cancel_scope.cancel()
    assert turns > 15


async def test_the_tombstone_ends_it_and_is_not_acked():
    """Without an ack every consumer of the group receives it. Earlier events are delivered first."""
    async with opened() as group:
        tombstone = delivery(2**63 - 1, id=id_of(9))
        tombstone.event.event.event_type = TOMBSTONE_TYPE
        group.peer.send_bytes(frames(group.correlation, 5, 6))
        group.send(APPEARED, tombstone)
        await group.push(7)
        await group.events.ack(*await group.take(2))
        # Events after the tombstone, such as redeliveries, are dropped.
        await group.push(8)
        assert isinstance(await group.error(), StreamDeleted)
        await wait_all_tasks_blocked()
        assert group.peer.unsubscribed() == [group.correlation]
    assert await group.peer.acked() == [5, 6]


@pytest.mark.parametrize("how", ["type", "number", "stream"])
async def test_an_event_that_only_resembles_a_tombstone_is_delivered(how):
    async with opened() as group:
        pushed = delivery(2**31 - 1, id=id_of(9))
        event = pushed.event.event
        event.event_type = "happened" if how == "type" else TOMBSTONE_TYPE
        event.event_number = 5 if how == "number" else 2**31 - 1
        event.event_stream_id = "t" if how == "stream" else "s"
        group.send(APPEARED, pushed)
        assert (await group.take(1))[0].number == event.event_number


async def test_an_oversized_event_raises_after_the_events_before_it():
    async with opened(settings=ANONYMOUS.replace(max_frame_size=1024)) as group:
        await group.push(5)
        await group.push(6, data=bytes(2000))
        assert await group.numbers(1) == [5]
        assert isinstance(await group.error(), FrameTooLarge)


async def test_an_invalid_event_ends_the_session_and_drops_buffered_events():
    async with opened(then=(1,)) as group:
        group.send(APPEARED, b"\xff")
        await wait_all_tasks_blocked()
        assert isinstance(await group.error(), ProtocolError)
        await wait_all_tasks_blocked()
        assert group.peer.closed


async def test_two_events_with_one_id_are_both_delivered():
    """Streams may have them. Both are handed out; the server tracks one of them only: pitfall 53."""
    async with opened() as group:
        await group.push(1, id=id_of(9))
        await group.push(2, id=id_of(9))
        first, second = await group.take(2)
        assert (first.number, second.number) == (1, 2)
        await group.events.ack(first)
        await group.events.ack(second)
        await group.push(3, id=id_of(9))
        (third,) = await group.take(1)
        assert third.number == 3


# --- delivered again


async def test_a_redelivery_replaces_the_buffered_copy():
    async with opened() as group:
        await group.push(1, 2, 3)
        await group.push(2, 4, retry=1)
        taken = await group.take(4)
        assert [event.number for event in taken] == [1, 2, 3, 4]
        assert [event.retry_count for event in taken] == [0, 1, 0, 1]
        assert group.counts == (0, 4, 0)


async def test_a_taken_event_is_redelivered_and_acked_once():
    """The first handler may have given up. The server accepts the ack of either delivery."""
    async with opened() as group:
        await group.push(1)
        (first,) = await group.take(1)
        await group.push(1, retry=1)
        (second,) = await group.take(1)
        assert second.retry_count == 1
        await group.events.ack(first)
        await group.events.ack(second)
        assert await group.peer.acked() == [1]
        assert group.counts == (0, 0, 1)


async def test_an_ack_of_an_earlier_delivery_is_sent_too():
    """The server identifies events by id. The redelivery that has already arrived is still handed out."""
    async with opened() as group:
        await group.push(1)
        (first,) = await group.take(1)
        await group.push(1, 2, retry=1)
        await group.events.ack(first)
        assert await group.numbers(2) == [1, 2]
        assert await group.peer.acked() == [1]


# --- several consumers


async def test_several_tasks_share_the_events():
    async with opened(in_flight=100) as group:
        seen = []

        async def work(name):
            async for event in group.events:
                await trio.sleep(1)
                seen.append((name, event.number))
                await group.events.ack(event)

        async with trio.open_nursery() as workers:
            for name in range(5):
                workers.start_soon(work, name)
            await wait_all_tasks_blocked()
            # No worker is idle while events wait, whether they came in one chunk or in several.
            await group.push(*range(5))
            await trio.sleep(1.5)
            assert sorted(number for _, number in seen) == list(range(5))
            assert len({name for name, _ in seen}) == 5
            await group.push_each(*range(5, 15))
            await trio.sleep(2.5)
            assert sorted(number for _, number in seen) == list(range(15))
            workers.cancel_scope.cancel()
        assert sorted(await group.peer.acked()) == list(range(15))


async def test_each_waiting_task_gets_the_error(nursery):
    async with opened() as group:
        waiting = [Call(nursery, group.events.__anext__) for _ in range(3)]
        await wait_all_tasks_blocked()
        group.send(DROPPED, dropped(Drop.AccessDenied))
        errors = [await call.error() for call in waiting]
        assert [type(error) for error in errors] == [AccessDenied] * 3
        assert len({id(error) for error in errors}) == 3
        # Acks raise the same error.
        with pytest.raises(AccessDenied):
            await group.events.ack(uuid4())
