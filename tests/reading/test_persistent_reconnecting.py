"""Persistent subscriptions across the ends of sessions, updates and deletions of the group, and full buffers."""

import pytest
import trio
import trio.testing

from tests.support.answers import Drop, NotHandled, dropped, not_handled
from tests.support.following import DROPPED, UNSUBSCRIBE, ignore, open_to_each, unsubscribed
from tests.support.grouping import (
    ACK,
    CONFIRMATION,
    CONNECT,
    acked,
    block_writer,
    confirmed,
    connects,
    frames,
    open_on,
    opened,
    play,
    said,
    settle,
    told,
)
from tests.support.peer import ANONYMOUS, Call, Peer, answering, encode, open_to
from trio_extreme import (
    AccessDenied,
    FellBehind,
    GroupNotFound,
    NotMaster,
    Reconnected,
    StreamDeleted,
    TooManyConsumers,
)
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

BACK = Reconnected(gap_possible=False)


async def numbers(items, count):
    """The next ones: events by their numbers, notices as they are."""
    found = [await anext(items) for _ in range(count)]
    return [getattr(item, "number", item) for item in found]


async def lose(peer):
    """The session ends, and the next one is there."""
    peer.hang_up()
    await trio.sleep(1)


# --- the connection is lost, and comes back


@pytest.mark.parametrize("back", [False, True])
async def test_the_ack_of_one_still_held_is_ignored_and_counted(back):
    """It says nothing in the new session, where somebody else may have the event now, or we ourselves again."""
    first, second = Peer(), Peer()
    play(first, then=(1, 2))
    play(second, then=(1,), retry=1)
    async with open_to_each(first, *[second] * back) as conn:
        group = await open_on(first, conn)
        one, two = await group.take(2)
        await lose(first)
        if back:
            (again,) = await group.take(1)
            assert again == one
        await group.events.ack(one)
        await group.events.nak(two)
        await group.events.ack(two.ack_id)
        assert group.held == (0, back, 3)
        if back:
            await group.events.ack(again)
            await settle()
            assert said(second) == [("ack", [1])]
        await group.events.__aexit__(None, None, None)
    assert said(first) == []


async def test_what_was_not_sent_when_the_session_ended_is_counted_too():
    first, second = Peer(), Peer()
    play(first, then=(1, 2, 3))
    play(second)
    async with open_to_each(first, second) as conn:
        group = await open_on(first, conn)
        await block_writer(first)
        one, two, three = await group.take(3)
        await group.events.ack(one, two)
        await group.events.nak(three)
        await lose(first)
        assert group.held == (0, 0, 3)
        await group.events.__aexit__(None, None, None)
    assert said(first) == said(second) == []


async def test_each_interruption_is_told_once():
    peers = [Peer() for _ in range(4)]
    for number, peer in enumerate(peers):
        # The third session brings nothing.
        play(peer, then=() if number == 2 else (number,))
    async with open_to_each(*peers) as conn:
        group = await open_on(peers[0], conn)
        items = group.events.with_notices()
        assert await numbers(items, 1) == [0]
        await lose(peers[0])
        assert await numbers(items, 2) == [BACK, 1]
        await lose(peers[1])
        await lose(peers[2])
        assert await numbers(items, 2) == [BACK, 3]
        await group.events.__aexit__(None, None, None)


async def test_lost_while_entering(nursery):
    """A reconnect before the first confirmation is not reported."""
    first, second = Peer(), Peer()
    play(second, then=(7,))
    async with open_to_each(first, second) as conn:
        events = conn.subscribe_persistent("s", "g")
        entering = Call(nursery, events.__aenter__)
        request = await first.receive(CONNECT)
        first.send_bytes(frames(request.correlation, 1))
        await settle()
        first.hang_up()
        await entering.value()
        assert await numbers(events.with_notices(), 1) == [7]
        await events.__aexit__(None, None, None)


async def test_events_before_a_later_confirmation_are_kept():
    first, second = Peer(), Peer()
    play(first, then=(1,))
    play(second)
    async with open_to_each(first, second) as conn:
        group = await open_on(first, conn)
        del second.handlers[CONNECT]
        first.hang_up()
        request = await second.receive(CONNECT)
        second.send_bytes(frames(request.correlation, 2, 3))
        await settle()
        assert group.held == (2, 0, 0)
        second.send(CONFIRMATION, request.correlation, confirmed(subscription_id="s::g, later"))
        await settle()
        events = await group.take(2)
        assert [event.number for event in events] == [2, 3]
        await group.events.ack(*events)
        await settle()
        (ack,) = [request for request in second.log if request.command == ACK]
        assert ack.message.subscription_id == "s::g, later"
        assert ack.correlation == request.correlation
        await group.events.__aexit__(None, None, None)


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        ((DROPPED, dropped(Drop.NotFound)), GroupNotFound),
        ((DROPPED, dropped(Drop.AccessDenied)), AccessDenied),
        ((CONFIRMATION, confirmed(2**63 - 1)), StreamDeleted),
    ],
)
async def test_what_the_next_session_refuses_is_raised_where_it_is_iterated_over(answer, error):
    first, second = Peer(), Peer()
    play(first, then=(1, 2))
    second.handlers[CONNECT] = answering(*answer)(second)
    async with open_to_each(first, second) as conn:
        group = await open_on(first, conn)
        (event,) = await group.take(1)
        await lose(first)
        assert isinstance(await group.end(), error)
        with pytest.raises(error):
            await group.events.ack(event)
        assert len(connects(second)) == 1
        await group.events.__aexit__(None, None, None)


# --- the server ends it


async def test_an_update_of_the_group():
    """The server sends Unsubscribed (pitfall 43), and the consumer reconnects in the same session."""
    async with opened(then=(1, 2, 3)) as group:
        (event,) = await group.take(1)
        before = group.correlation
        play(group.peer, then=(2,), retry=1)
        group.send(DROPPED)
        await settle()
        assert group.held == (0, 0, 0)
        await group.events.ack(event)
        items = group.events.with_notices()
        assert await numbers(items, 2) == [BACK, 2]
        assert trio.current_time() == pytest.approx(0.25)
        assert group.correlation != before
        assert group.conn.statistics().reconnects == 0
        assert group.held == (0, 1, 1)
        assert said(group.peer) == []


async def test_what_was_not_sent_when_the_server_ended_it_is_not_said_any_more():
    async with opened(then=(1, 2)) as group:
        await block_writer(group.peer)
        one, two = await group.take(2)
        await group.events.ack(one)
        await group.events.nak(two)
        group.send(DROPPED)
        await settle()
        group.peer.release()
        await settle()
        assert said(group.peer) == []
        assert group.held == (0, 0, 2)


@pytest.mark.parametrize("then", ["dropped", "closed", "nothing"])
async def test_a_server_that_stops_does_not_handle_acks(then):
    """It says so under the id of the subscription, for each ack. The events come again."""
    first, second = Peer(), Peer()
    play(first, then=(1, 2))
    play(second, then=(1, 2), retry=1)
    async with open_to_each(first, second) as conn:
        group = await open_on(first, conn)
        await group.events.ack(*await group.take(1))
        await settle()
        for _ in range(3):
            group.send(Command.NOT_HANDLED, not_handled(NotHandled.NotReady))
        if then == "dropped":
            group.send(DROPPED)
        await settle()
        assert group.held == (0, 0, 0)
        if then != "nothing":
            first.hang_up()
        play(first, then=(1, 2), retry=1)
        assert await numbers(group.events.with_notices(), 3) == [BACK, 1, 2]
        assert trio.current_time() < 1
        # A server that goes on must not take us for two consumers.
        assert len(unsubscribed(first)) == (then == "nothing")
        await group.events.__aexit__(None, None, None)


async def test_a_server_that_ends_it_each_time_is_asked_ever_less_often():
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
        # One that hands out something is as good as new.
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
async def test_what_may_pass_is_waited_for(seconds, answer, error):
    """The lost connection may still count as a consumer, or an election may be running: pitfall 44.

    For as long as a call would wait.
    """
    first, second = Peer(), Peer()
    play(first)
    second.handlers[CONNECT] = answering(*answer)(second)
    async with open_to_each(first, second) as conn:
        group = await open_on(first, conn)
        first.hang_up()
        await trio.sleep(seconds)
        if seconds == 2:
            play(second, then=(1,))
            assert await numbers(group.events.with_notices(), 2) == [BACK, 1]
            assert len(connects(second)) > 5
        else:
            assert isinstance(await group.end(), error)
            assert len(connects(second)) == pytest.approx(ANONYMOUS.operation_timeout / 0.25, abs=3)
        await group.events.__aexit__(None, None, None)


async def test_lost_while_it_waits_for_what_may_pass():
    """The next session tries again."""
    first, second, third = Peer(), Peer(), Peer()
    play(first)
    second.handlers[CONNECT] = answering(DROPPED, dropped(Drop.SubscriberMaxCountReached))(second)
    play(third, then=(1,))
    async with open_to_each(first, second, third) as conn:
        group = await open_on(first, conn)
        await lose(first)
        await lose(second)
        assert await numbers(group.events.with_notices(), 2) == [BACK, 1]
        await group.events.__aexit__(None, None, None)


# --- a consumer that is too slow


async def test_more_than_twice_as_many_as_were_asked_for(caplog):
    """A server that keeps to the window does so only after it gave up waiting for earlier ones."""
    async with opened(in_flight=2, then=(1,)) as group:
        (event,) = await group.take(1)
        await group.push(2, 3)
        await group.push(4, 5)
        assert group.held == (4, 1, 0)
        assert group.unsubscribed() == []
        before = group.correlation
        await group.push(6)
        # At once, not when the consumer comes to it.
        assert group.unsubscribed() == [before]
        assert group.held == (0, 0, 0)
        assert "group 'g' of stream 's': 5 events" in caplog.text
        # It does not reconnect until the consumer asks for an event.
        await trio.sleep(100)
        assert len(connects(group.peer)) == 1
        await group.events.ack(event)
        play(group.peer, then=(2,), retry=1)
        assert await numbers(group.events.with_notices(), 2) == [FellBehind(), 2]
        assert [request.message.allowed_in_flight_messages for request in connects(group.peer)] == [2, 2]
        assert group.held == (0, 1, 1)
        assert said(group.peer) == []


async def test_what_was_said_before_is_sent():
    async with opened(in_flight=1) as group:
        await group.push(1)
        await block_writer(group.peer)
        await group.events.ack(*await group.take(1))
        await group.push(2, 3, 4)
        before = len(told(group.peer))
        group.peer.release()
        await settle()
        assert told(group.peer)[before:] == [ACK, UNSUBSCRIBE]
        assert acked(group.peer) == [1]


async def test_the_same_events_again_are_no_more():
    """A redelivery replaces its own copy, so a consumer may be slower than the server's patience for long."""
    async with opened(in_flight=3, then=(1, 2, 3)) as group:
        (event,) = await group.take(1)
        for retry in range(1, 20):
            await group.push(1, 2, 3, retry=retry)
        assert group.unsubscribed() == []
        assert group.held[0] <= 6
        await group.events.ack(event)
        rest = await group.take(5)
        assert [(each.number, each.retry_count) for each in rest] == [(2, 0), (3, 0), (1, 19), (2, 19), (3, 19)]
        await group.events.ack(*rest)
        await settle()
        assert set(acked(group.peer)) == {1, 2, 3}


async def test_more_bytes_than_are_kept():
    """They are what was asked for: with fewer at a time there is an end of that."""
    settings = ANONYMOUS.replace(buffer_bytes=10_000)
    async with opened(settings, in_flight=5) as group:
        asked = []
        for _ in range(3):
            asked.append(connects(group.peer)[-1].message.allowed_in_flight_messages)
            await group.push_each(1, 2, 3, data=bytes(4000))
            with trio.move_on_after(1):
                await anext(group.events)
        assert asked == [5, 2, 1]
        assert len(group.unsubscribed()) == 3


async def test_one_event_larger_than_all_that_is_kept():
    """A single event may exceed the limit, or it could never be delivered."""
    async with opened(ANONYMOUS.replace(buffer_bytes=10_000), in_flight=5) as group:
        await group.push(1, data=bytes(50_000))
        assert await group.numbers(1) == [1]
        await group.push(2, data=bytes(50_000))
        assert await group.numbers(1) == [2]
        assert group.unsubscribed() == []


async def test_too_many_with_the_confirmation():
    async with opened(in_flight=1, then=(1, 2, 3)) as group:
        await settle()
        assert group.unsubscribed() == [group.correlation]
        play(group.peer, then=(4,))
        assert await numbers(group.events.with_notices(), 2) == [FellBehind(), 4]


async def test_too_many_before_the_confirmation(nursery):
    peer = Peer()
    peer.handlers[UNSUBSCRIBE] = ignore
    async with open_to(peer) as conn:
        events = conn.subscribe_persistent("s", "g", in_flight=1)
        entering = Call(nursery, events.__aenter__)
        request = await peer.receive(CONNECT)
        peer.send_bytes(frames(request.correlation, 1, 2, 3))
        peer.send(CONFIRMATION, request.correlation, confirmed())
        await entering.value()
        play(peer, then=(4,))
        assert await numbers(events.with_notices(), 2) == [FellBehind(), 4]
        await events.__aexit__(None, None, None)


async def overflowed(group, *, answered=False):
    """A consumer that has to connect again."""
    await group.push(*range(50))
    assert len(group.unsubscribed()) == 1
    if not answered:
        del group.peer.handlers[CONNECT]


async def test_of_several_who_ask_one_connects(nursery):
    async with opened() as group:
        await overflowed(group)
        waiting = [Call(nursery, group.events.__anext__) for _ in range(3)]
        request = await group.peer.receive(CONNECT)
        await settle()
        assert len(connects(group.peer)) == 2
        group.peer.send_bytes(
            encode(CONFIRMATION, request.correlation, confirmed()) + frames(request.correlation, 1, 2, 3)
        )
        assert sorted([(await call.value()).number for call in waiting]) == [1, 2, 3]


async def test_another_takes_over_from_who_was_cancelled_while_it_connected(nursery):
    async with opened() as group:
        await overflowed(group)
        first = Call(nursery, group.events.__anext__)
        await group.peer.receive(CONNECT)
        second = Call(nursery, group.events.__anext__)
        await settle()
        first.scope.cancel()
        request = await group.peer.receive(CONNECT)
        group.peer.send_bytes(encode(CONFIRMATION, request.correlation, confirmed()) + frames(request.correlation, 1))
        assert (await second.value()).number == 1
        # The first attempt was taken back.
        assert len(group.unsubscribed()) == 2


async def test_what_came_for_who_was_cancelled_is_not_given_to_another(nursery):
    """With the confirmation came events, and the connection that they came through has been left."""
    async with opened() as group:
        await overflowed(group)
        first = Call(nursery, group.events.__anext__)
        request = await group.peer.receive(CONNECT)
        # It is cancelled, and before it has had its turn all this is filed.
        first.scope.cancel()
        session = group.conn._engine.current.session
        assert session is not None
        came = encode(CONFIRMATION, request.correlation, confirmed()) + frames(request.correlation, 7, 8)
        session._received(came)
        await settle()
        assert group.held == (0, 0, 0)
        second = Call(nursery, group.events.__anext__)
        request = await group.peer.receive(CONNECT)
        group.peer.send_bytes(encode(CONFIRMATION, request.correlation, confirmed()) + frames(request.correlation, 9))
        assert (await second.value()).number == 9


async def test_offline_while_it_has_to_connect_again(nursery):
    first, second = Peer(), Peer()
    play(first)
    play(second, then=(7,))
    async with open_to_each(first, second) as conn:
        group = await open_on(first, conn)
        await overflowed(group, answered=True)
        await lose(first)
        # The consumer has not asked for an event yet.
        assert connects(second) == []
        assert await numbers(group.events.with_notices(), 2) == [FellBehind(), 7]
        await group.events.__aexit__(None, None, None)
