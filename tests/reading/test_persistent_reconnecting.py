"""Persistent subscriptions across the ends of sessions, updates and deletions of the group, and full buffers."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.support.answers import Drop, NotHandled, dropped, not_handled
from tests.support.following import DROPPED, NO_GAP, open_to_each, take
from tests.support.grouping import ACK, CONFIRMATION, CONNECT, GroupServer, confirmed, frames, opened, play
from tests.support.lost import block_writer
from tests.support.peer import ANONYMOUS, Call, encode, open_to
from trio_extreme import AccessDenied, FellBehind, GroupNotFound, NotMaster, StreamDeleted, TooManyConsumers
from trio_extreme.wire.commands import Command

# --- the connection is lost, and comes back


@pytest.mark.parametrize("reconnects", [False, True])
async def test_acks_of_events_from_a_lost_session_are_ignored_and_counted(reconnects):
    second = GroupServer(then=(1,), retry=1)
    async with opened(*[second] * reconnects, then=(1, 2)) as group:
        one, two = await group.take(2)
        await group.peer.disconnect()
        if reconnects:
            (again,) = await group.take(1)
            assert again == one
        await group.events.ack(one)
        await group.events.nak(two)
        await group.events.ack(two.ack_id)
        assert group.counts == (0, reconnects, 3)
        if reconnects:
            await group.events.ack(again)
            assert await second.acks_and_naks() == [("ack", [1])]
    assert await group.peer.acks_and_naks() == []


@pytest.mark.parametrize("how", ["session lost", "dropped"])
async def test_unsent_acks_are_dropped_and_counted_after_an_interruption(how):
    second = GroupServer()
    async with opened(second, then=(1, 2, 3)) as group:
        await block_writer(group.peer)
        one, two, three = await group.take(3)
        await group.events.ack(one, two)
        await group.events.nak(three)
        if how == "dropped":
            group.send(DROPPED)
            await wait_all_tasks_blocked()
            await group.peer.unblock_writer()
        else:
            await group.peer.disconnect()
        assert group.counts == (0, 0, 3)
    assert await group.peer.acks_and_naks() == await second.acks_and_naks() == []


async def test_each_interruption_is_reported_once():
    second, third = GroupServer(then=[1]), GroupServer()
    async with opened(second, third, GroupServer(then=[3]), then=[0]) as group:
        assert await group.items(1) == [0]
        await group.peer.disconnect()
        assert await group.items(2) == [NO_GAP, 1]
        await second.disconnect()
        await third.disconnect()
        assert await group.items(2) == [NO_GAP, 3]


async def test_a_reconnect_before_the_first_confirmation_is_not_reported(nursery):
    first, second = GroupServer(), GroupServer(then=(7,))
    del first.handlers[CONNECT]
    async with open_to_each(first, second) as conn:
        events = conn.subscribe_persistent("s", "g")
        entering = Call(nursery, events.__aenter__)
        request = await first.receive(CONNECT)
        first.send_bytes(frames(request.correlation, 1))
        await wait_all_tasks_blocked()
        first.hang_up()
        await entering.value()
        assert await take(events.with_notices(), 1) == [7]
        await events.__aexit__(None, None, None)


async def test_events_before_a_later_confirmation_are_kept():
    second = GroupServer()
    async with opened(second, then=(1,)) as group:
        del second.handlers[CONNECT]
        group.peer.hang_up()
        request = await second.receive(CONNECT)
        second.send_bytes(frames(request.correlation, 2, 3))
        await wait_all_tasks_blocked()
        assert group.counts == (2, 0, 0)
        second.send(CONFIRMATION, request.correlation, confirmed(subscription_id="s::g, later"))
        await wait_all_tasks_blocked()
        events = await group.take(2)
        assert [event.number for event in events] == [2, 3]
        await group.events.ack(*events)
        await wait_all_tasks_blocked()
        (ack,) = second.requests(ACK)
        assert ack.message.subscription_id == "s::g, later"
        assert ack.correlation == request.correlation


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        ((DROPPED, dropped(Drop.NotFound)), GroupNotFound),
        ((DROPPED, dropped(Drop.AccessDenied)), AccessDenied),
        ((CONFIRMATION, confirmed(2**63 - 1)), StreamDeleted),
    ],
)
async def test_a_refused_reconnect_raises_in_the_loop_and_in_acks(answer, error):
    second = GroupServer()
    second.always(CONNECT, *answer)
    async with opened(second, then=(1, 2)) as group:
        (event,) = await group.take(1)
        await group.peer.disconnect()
        assert isinstance(await group.error(), error)
        with pytest.raises(error):
            await group.events.ack(event)
        assert len(second.requests(CONNECT)) == 1


# --- the server ends it


async def test_it_reconnects_after_an_update_of_the_group():
    """The server sends Unsubscribed (pitfall 43), and the consumer reconnects in the same session."""
    async with opened(then=(1, 2, 3)) as group:
        (event,) = await group.take(1)
        before = group.correlation
        play(group.peer, then=(2,), retry=1)
        group.send(DROPPED)
        await wait_all_tasks_blocked()
        assert group.counts == (0, 0, 0)
        await group.events.ack(event)
        assert await group.items(2) == [NO_GAP, 2]
        assert trio.current_time() == pytest.approx(0.25)
        assert group.correlation != before
        assert group.conn.statistics().reconnects == 0
        assert group.counts == (0, 1, 1)
        assert await group.peer.acks_and_naks() == []


@pytest.mark.parametrize("then", ["dropped", "closed", "nothing"])
async def test_it_reconnects_if_a_stopping_server_refuses_acks(then):
    second = GroupServer(then=(1, 2), retry=1)
    async with opened(second, then=(1, 2)) as group:
        await group.events.ack(*await group.take(1))
        await wait_all_tasks_blocked()
        for _ in range(3):
            group.send(Command.NOT_HANDLED, not_handled(NotHandled.NotReady))
        if then == "dropped":
            group.send(DROPPED)
        await wait_all_tasks_blocked()
        assert group.counts == (0, 0, 0)
        if then != "nothing":
            group.peer.hang_up()
        play(group.peer, then=(1, 2), retry=1)
        assert await group.items(3) == [NO_GAP, 1, 2]
        assert trio.current_time() < 1
        # A server that goes on must not take us for two consumers.
        assert len(group.peer.unsubscribed()) == (then == "nothing")


async def test_repeated_drops_are_retried_with_a_backoff():
    """A server that cannot read its store confirms and then drops each consumer."""
    async with opened() as group:
        times = []

        def confirm_and_drop(request):
            times.append(trio.current_time())
            group.peer.send(CONFIRMATION, request.correlation, confirmed())
            group.peer.send(DROPPED, request.correlation)

        group.peer.handlers[CONNECT] = confirm_and_drop
        group.send(DROPPED)
        await trio.sleep(25)
        assert times == pytest.approx([0.25, 0.75, 1.75, 3.75, 7.75, 12.75, 17.75, 22.75])
        # A delivered event resets the backoff.
        play(group.peer, then=(1,))
        assert await group.numbers(1) == [1]
        started = trio.current_time()
        group.send(DROPPED)
        assert await group.numbers(1) == [1]
        assert trio.current_time() - started == pytest.approx(0.25)


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        ((DROPPED, dropped(Drop.SubscriberMaxCountReached)), TooManyConsumers),
        ((Command.NOT_HANDLED, not_handled(NotHandled.NotMaster)), NotMaster),
    ],
)
@pytest.mark.parametrize("seconds", [2, 100])
async def test_a_temporary_refusal_is_retried_until_the_operation_timeout(seconds, answer, error):
    """The lost connection may still count as a consumer, or an election may be running: pitfall 44."""
    second = GroupServer()
    second.always(CONNECT, *answer)
    async with opened(second) as group:
        group.peer.hang_up()
        await trio.sleep(seconds)
        if seconds == 2:
            play(second, then=(1,))
            assert await group.items(2) == [NO_GAP, 1]
            assert len(second.requests(CONNECT)) > 5
        else:
            assert isinstance(await group.error(), error)
            assert len(second.requests(CONNECT)) == pytest.approx(ANONYMOUS.operation_timeout / 0.25, abs=3)


async def test_a_temporary_refusal_is_retried_in_the_next_session():
    second, third = GroupServer(), GroupServer(then=(1,))
    second.always(CONNECT, DROPPED, dropped(Drop.SubscriberMaxCountReached))
    async with opened(second, third) as group:
        await group.peer.disconnect()
        await second.disconnect()
        assert await group.items(2) == [NO_GAP, 1]


# --- a consumer that is too slow


async def test_it_leaves_the_group_if_more_than_twice_in_flight_are_buffered(caplog):
    """A server sends that many only after earlier ones have timed out."""
    async with opened(in_flight=2, then=(1,)) as group:
        (event,) = await group.take(1)
        await group.push(2, 3)
        await group.push(4, 5)
        assert group.counts == (4, 1, 0)
        assert group.peer.unsubscribed() == []
        before = group.correlation
        await group.push(6)
        # It leaves at once, without waiting for the consumer.
        assert group.peer.unsubscribed() == [before]
        assert group.counts == (0, 0, 0)
        assert "group 'g' of stream 's': 5 events" in caplog.text
        # It does not reconnect until the consumer asks for an event.
        await trio.sleep(100)
        assert len(group.peer.requests(CONNECT)) == 1
        await group.events.ack(event)
        play(group.peer, then=(2,), retry=1)
        assert await group.items(2) == [FellBehind(), 2]
        assert [request.message.allowed_in_flight_messages for request in group.peer.requests(CONNECT)] == [2, 2]
        assert group.counts == (0, 1, 1)
        assert await group.peer.acks_and_naks() == []


async def test_redeliveries_do_not_fill_the_buffer():
    async with opened(in_flight=3, then=(1, 2, 3)) as group:
        (event,) = await group.take(1)
        for retry in range(1, 20):
            await group.push(1, 2, 3, retry=retry)
        assert group.peer.unsubscribed() == []
        assert group.counts[0] <= 6
        await group.events.ack(event)
        rest = await group.take(5)
        assert [(each.number, each.retry_count) for each in rest] == [(2, 0), (3, 0), (1, 19), (2, 19), (3, 19)]
        await group.events.ack(*rest)
        assert set(await group.peer.acked()) == {1, 2, 3}


async def test_an_overflow_in_bytes_halves_in_flight():
    settings = ANONYMOUS.replace(buffer_bytes=10_000)
    async with opened(settings=settings, in_flight=5) as group:
        asked = []
        for _ in range(3):
            asked.append(group.peer.requests(CONNECT)[-1].message.allowed_in_flight_messages)
            await group.push_each(1, 2, 3, data=bytes(4000))
            with trio.move_on_after(1):
                await anext(group.events)
        assert asked == [5, 2, 1]
        assert len(group.peer.unsubscribed()) == 3


async def test_a_single_event_may_exceed_buffer_bytes():
    async with opened(settings=ANONYMOUS.replace(buffer_bytes=10_000), in_flight=5) as group:
        await group.push(1, data=bytes(50_000))
        assert await group.numbers(1) == [1]
        await group.push(2, data=bytes(50_000))
        assert await group.numbers(1) == [2]
        assert group.peer.unsubscribed() == []


@pytest.mark.parametrize(("before", "after"), [((1, 2, 3), ()), ((), (1, 2, 3))])
async def test_it_leaves_the_group_after_an_overflow_while_entering(before, after):
    def confirm(request):
        peer.send_bytes(frames(request.correlation, *before))
        peer.confirm(request, *after)
        play(peer, then=[4])

    peer = GroupServer()
    peer.handlers[CONNECT] = confirm
    async with open_to(peer) as conn, conn.subscribe_persistent("s", "g", in_flight=1) as events:
        await wait_all_tasks_blocked()
        assert peer.unsubscribed() == [peer.requests(CONNECT)[0].correlation]
        assert await take(events.with_notices(), 2) == [FellBehind(), 4]


async def overflow(group, *, answered=False):
    """Overflow the buffer, so that the consumer has to reconnect."""
    await group.push(*range(50))
    assert len(group.peer.unsubscribed()) == 1
    if not answered:
        del group.peer.handlers[CONNECT]


async def test_only_one_of_several_waiting_tasks_reconnects(nursery):
    async with opened() as group:
        await overflow(group)
        waiting = [Call(nursery, group.events.__anext__) for _ in range(3)]
        request = await group.peer.receive(CONNECT)
        await wait_all_tasks_blocked()
        assert len(group.peer.requests(CONNECT)) == 2
        group.peer.confirm(request, 1, 2, 3)
        assert sorted([(await call.value()).number for call in waiting]) == [1, 2, 3]


async def test_a_reconnect_serves_another_task_if_the_first_is_cancelled(nursery):
    async with opened() as group:
        await overflow(group)
        first = Call(nursery, group.events.__anext__)
        request = await group.peer.receive(CONNECT)
        second = Call(nursery, group.events.__anext__)
        await wait_all_tasks_blocked()
        first.scope.cancel()
        await wait_all_tasks_blocked()
        group.peer.confirm(request, 1)
        assert (await second.value()).number == 1
        assert len(group.peer.requests(CONNECT)) == 2


async def test_events_of_a_reconnect_are_kept_if_the_wait_is_cancelled(nursery):
    async with opened() as group:
        await overflow(group)
        first = Call(nursery, group.events.__anext__)
        request = await group.peer.receive(CONNECT)
        # The frames arrive after the cancellation, before the task runs.
        first.scope.cancel()
        session = group.conn._engine.current.session
        assert session is not None
        chunk = encode(CONFIRMATION, request.correlation, confirmed()) + frames(request.correlation, 7, 8)
        session._received(chunk)
        await wait_all_tasks_blocked()
        assert group.counts == (2, 0, 0)
        assert await group.numbers(2) == [7, 8]


async def test_after_an_overflow_a_new_session_does_not_rejoin_by_itself():
    second = GroupServer(then=(7,))
    async with opened(second) as group:
        await overflow(group, answered=True)
        await group.peer.disconnect()
        # The consumer has not asked for an event yet.
        assert second.requests(CONNECT) == []
        assert await group.items(2) == [FellBehind(), 7]
