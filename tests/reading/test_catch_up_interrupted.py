"""Catch-up subscriptions whose session is lost, that the server drops, or that the user leaves."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.support.answers import Drop, NotHandled, confirmed, dropped, not_handled, page, pushed
from tests.support.following import (
    CONFIRMATION,
    DROPPED,
    MOMENTS,
    NO_GAP,
    READ,
    READ_COMPLETED,
    SUBSCRIBE,
    StreamServer,
    append,
    assert_silent,
    followed,
    open_to_each,
    opened,
    take_until,
)
from tests.support.helpers import assert_nothing_left
from tests.support.peer import ANONYMOUS, Call, encode, open_to
from trio_extreme import (
    AccessDenied,
    CaughtUp,
    ConnectionClosed,
    ConnectionLost,
    DropReason,
    FellBehind,
    SubscriptionDropped,
    open_connection,
)
from trio_extreme.reading.catch_up import END_TIMEOUT
from trio_extreme.wire.commands import Command

# --- at each point


@pytest.mark.parametrize(
    ("moment", "pushed"),
    [*((moment, False) for moment in MOMENTS), ("page after confirmation", True), ("unreadable end", True)],
)
async def test_a_reconnect_at_any_moment_loses_and_repeats_no_event(moment, pushed, peer, second):
    async with open_to_each(peer, second.serve(9, then=(10, 11))) as conn, followed(conn.subscribe("s")) as consumer:
        await peer.advance_to(moment)
        if pushed:
            await peer.push(5, 6)
        peer.hang_up()
        await trio.sleep(5)
        assert consumer.numbers == list(range(12))
        # A reconnect before the first page is not reported.
        assert consumer.notices == ([CaughtUp()] if moment == "first page" else [NO_GAP, CaughtUp()])
    assert len(second.unsubscribed()) == 1
    assert second.commands().count(SUBSCRIBE) == 1


async def test_several_reconnects_while_the_consumer_is_busy_are_reported_once():
    later = [StreamServer().serve() for _ in range(3)]
    async with opened("catching up", *later) as subscription:
        for peer in (subscription.peer, *later[:2]):
            await peer.disconnect()
        assert await subscription.items(2) == [NO_GAP, CaughtUp()]
        await assert_silent(subscription.events.with_notices())


# --- closed connections


@pytest.mark.parametrize("moment", [*MOMENTS, "live", "live with events"])
async def test_closing_the_connection_raises_in_the_consumer(moment, nursery, peer):
    async with open_connection(ANONYMOUS, connect=peer.connect) as conn:
        events = await conn.subscribe("s").__aenter__()
        waiting = Call(nursery, take_until, events, None)
        if moment in MOMENTS:
            await peer.advance_to(moment)
        else:
            await peer.send_page(0, end=True)
            await peer.confirm(0, then=() if moment == "live" else (1, 2))
    assert isinstance(await waiting.error(), ConnectionClosed)
    await events.__aexit__(None, None, None)
    assert_nothing_left(conn)


# --- a server that does not answer


async def test_nine_lost_sessions_for_each_event_are_tolerated():
    peers = [StreamServer() for _ in range(19)]
    peers[-1].serve(2)
    async with open_to_each(*peers) as conn, followed(conn.subscribe("s", page_size=1)) as consumer:
        await peers[0].send_page(0)
        for peer in peers[:9]:
            await peer.receive(READ)
            peer.hang_up()
        await peers[9].send_page(1)
        for peer in peers[9:-1]:
            await peer.receive(READ)
            peer.hang_up()
        await trio.sleep(30)
        assert [one for one in consumer.seen if one != NO_GAP] == [0, 1, 2, CaughtUp()]


async def test_ten_lost_sessions_for_one_event_end_only_the_subscription():
    peers = [StreamServer() for _ in range(11)]
    async with open_to_each(*peers) as conn, followed(conn.subscribe("s", page_size=1)) as consumer:
        await peers[0].send_page(0)
        for peer in peers[:10]:
            await peer.receive(READ)
            peer.hang_up()
        await trio.sleep(30)
        assert consumer.seen == [0]
        assert type(consumer.error) is ConnectionLost
        assert "more than 10 MiB, read it on a connection of its own" in str(consumer.error)
        await conn.ping()


@pytest.mark.slow
async def test_lost_sessions_at_the_end_of_the_stream_are_tolerated_up_to_a_limit(conn, node):
    """No event can be the cause. Five lost sessions in a row are tolerated, and each answer resets the count."""
    async with followed(conn.subscribe("s")) as consumer:
        await append(conn, 3)
        await trio.sleep(1)
        for losses in (2, 2, 5):
            node.faults.drop_reply(READ, count=losses, kill=True)
            node.faults.kill_connections()
            await trio.sleep(60)
        await append(conn, 1, first=3)
        await trio.sleep(1)
        assert consumer.error is None
        node.faults.drop_reply(READ, count=30, kill=True)
        node.faults.kill_connections()
        await trio.sleep(60)
        assert type(consumer.error) is ConnectionLost
        assert consumer.numbers == [0, 1, 2, 3]


async def test_an_unconfirmed_subscription_is_withdrawn_and_retried_without_a_deadline(peer, second):
    async with open_to_each(peer, second) as conn, followed(conn.subscribe("s")) as consumer:
        await peer.send_page(0, end=True)
        asked = [await peer.receive(SUBSCRIBE) for _ in range(5)]
        assert trio.current_time() == 4 * ANONYMOUS.attempt_timeout
        assert peer.unsubscribed() == [request.correlation for request in asked[:4]]
        peer.hang_up()
        for _ in range(5):
            request = await second.receive(SUBSCRIBE)
        second.send(Command.NOT_HANDLED, request.correlation, not_handled(NotHandled.NotReady))
        await second.push(1)
        await second.confirm(0, then=[1])
        # The stream may have another end in the new session.
        await second.send_page(end=True)
        assert consumer.seen == [0, NO_GAP, CaughtUp(), 1]


async def test_it_waits_without_a_deadline_for_a_node_that_is_not_ready(peer):
    peer.always(READ, Command.NOT_HANDLED, not_handled(NotHandled.NotReady))
    async with open_to(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await trio.sleep(ANONYMOUS.operation_timeout * 2)
        assert consumer.seen == []
        peer.serve()
        await trio.sleep(1)
        assert consumer.seen == [0, 1, 2, 3, 4, CaughtUp()]


# --- the server ends it


@pytest.mark.parametrize("chunks", [1, 2])
async def test_it_reads_pages_again_after_the_server_unsubscribes_it(chunks):
    async with opened("catching up") as subscription:
        peer = subscription.peer
        peer.send_bytes(pushed(subscription, 5, 6))
        if chunks == 2:
            await wait_all_tasks_blocked()
        subscription.send(DROPPED, dropped(Drop.Unsubscribed))
        peer.serve(6, then=(7,))
        assert await subscription.items(5) == [5, 6, NO_GAP, CaughtUp(), 7]
        assert subscription.peer.unsubscribed() == []


async def test_repeated_drops_are_retried_with_a_backoff_that_delays_nothing_else(peer):
    async with open_to(peer, ANONYMOUS.replace(buffer_events=2)) as conn, followed(conn.subscribe("s")) as consumer:
        peer.serve()
        peer.handlers[SUBSCRIBE] = lambda request: peer.send_bytes(
            encode(CONFIRMATION, request.correlation, confirmed())
            + encode(DROPPED, request.correlation, dropped(Drop.Unsubscribed))
        )
        await trio.sleep(60)
        assert 10 < peer.commands().count(SUBSCRIBE) < 100
        peer.serve()
        await trio.sleep(10)
        # Too much at once: it goes back to pages, and is live again.
        peer.serve(7)
        before = trio.current_time()
        await peer.push(5, 6, 7)
        assert consumer.seen[-5:] == [FellBehind(), 5, 6, 7, CaughtUp()]
        assert trio.current_time() == before
        # A delivered event resets the backoff.
        await peer.push(8)
        peer.serve(8)
        peer.send(DROPPED, peer.requests(SUBSCRIBE)[-1].correlation, dropped(Drop.Unsubscribed))
        await trio.sleep(ANONYMOUS.reconnect_delay + 0.01)
        assert consumer.seen[-3:] == [8, NO_GAP, CaughtUp()]


async def test_a_drop_before_it_is_live_loses_no_event(peer):
    async with open_to_each(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await peer.send_page(0, end=True)
        request = await peer.confirm(2, then=[3])
        peer.send(DROPPED, request.correlation, dropped(Drop.Unsubscribed))
        await peer.send_page(1, 2, end=True)
        await peer.send_page(4, end=True)
        await trio.sleep(1)
        await peer.confirm(4)
        assert consumer.numbers == [0, 1, 2, 3, 4]
        assert consumer.seen[-3:] == [NO_GAP, 4, CaughtUp()]


async def test_a_drop_instead_of_a_confirmation_is_retried_with_a_delay_and_no_notice(peer):
    peer.serve()
    peer.always(SUBSCRIBE, DROPPED, dropped(Drop.Unsubscribed))
    async with open_to(peer) as conn, followed(conn.subscribe("s", start=5)) as consumer:
        await trio.sleep(60)
        assert 10 < peer.commands().count(SUBSCRIBE) < 300
        peer.serve(then=(5,))
        await trio.sleep(10)
        assert consumer.seen == [CaughtUp(), 5]


@pytest.mark.parametrize(("reason", "kind"), [(Drop.AccessDenied, AccessDenied), (Drop.NotFound, SubscriptionDropped)])
async def test_a_refusal_is_raised_after_the_events_that_were_read(reason, kind, peer):
    async with open_to_each(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await peer.send_page(0, 1, end=True)
        await peer.answer_next(SUBSCRIBE, DROPPED, dropped(reason))
        assert consumer.seen == [0, 1]
        assert isinstance(consumer.error, kind)
    assert peer.commands() == [READ, SUBSCRIBE]


# --- leaving


@pytest.mark.parametrize("moment", MOMENTS)
async def test_leaving_wakes_a_task_that_waits_for_the_server(moment, nursery, peer):
    async with open_to_each(peer) as conn:
        events = conn.subscribe("s")
        items = (await events.__aenter__()).with_notices()
        waiting = Call(nursery, take_until, items, None)
        await peer.advance_to(moment)
        await events.__aexit__(None, None, None)
        await trio.sleep(END_TIMEOUT)
        assert waiting.done
        assert (await waiting.error()).reason is DropReason.LEFT
        # Late events are ignored.
        if moment == "confirmation":
            await peer.push(5)
        assert_nothing_left(conn)
    assert peer.unsubscribed() == [request.correlation for request in peer.requests(SUBSCRIBE)]


@pytest.mark.parametrize("moment", ["first page", "confirmation"])
async def test_leaving_just_as_the_answer_arrives_leaves_nothing_open(moment, nursery, peer):
    async with open_to_each(peer) as conn:
        events = await conn.subscribe("s").__aenter__()
        waiting = Call(nursery, take_until, events, None)
        await peer.advance_to(moment)
        (pending,) = conn._engine.requests._requests
        if moment == "confirmation":
            pending.confirm((CONFIRMATION, confirmed(0).SerializeToString()))
        else:
            pending.deliver((READ_COMPLETED, page([0], 1).SerializeToString()))
        await events.__aexit__(None, None, None)
        assert (await waiting.error()).reason is DropReason.LEFT
        assert_nothing_left(conn)
    assert peer.unsubscribed() == [request.correlation for request in peer.requests(SUBSCRIBE)]
