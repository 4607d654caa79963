"""Live subscriptions: the server pushes new events."""

from functools import partial

import pytest
import trio
import trio.testing

from tests.behaviours.consuming import (
    assert_no_event,
    assert_server_pushes_nothing,
    connected,
    take,
    take_items,
    take_user_streams,
)
from tests.support.answers import Drop, confirm, dropped, page
from tests.support.following import READ, READ_COMPLETED
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.peer import Call, open_to
from tests.support.server import promptly, unique
from trio_extreme import ANY, AccessDenied, DropReason, Reconnected, StreamDeleted, StreamNotFound, SubscriptionDropped
from trio_extreme.wire.commands import Command

# --- from now on


@pytest.mark.server
async def test_only_new_events_arrive(conn, three_events):
    async with conn.subscribe_live(unique("people")) as events:
        await conn.append(unique("people"), new_events(1000))
        assert await take(events, 1000) == list(range(3, 1003))
        await assert_no_event(events)
    assert_nothing_left(conn)


@pytest.mark.server
async def test_a_missing_stream_is_followed_until_the_block_is_left(conn):
    async with conn.subscribe_live(unique("people")) as events:
        await conn.append(unique("people"), new_events(2))
        assert await take(events, 2) == [0, 1]
    await assert_server_pushes_nothing(conn)


@pytest.mark.server
async def test_a_soft_deleted_stream_yields_only_new_events(conn, soft_deleted):
    async with conn.subscribe_live(unique("people")) as events:
        await conn.append(unique("people"), new_events(2))
        assert await take(events, 2) == [3, 4]


@pytest.mark.server
async def test_a_soft_delete_does_not_end_the_subscription(conn):
    async with conn.subscribe_live(unique("people")) as events:
        await conn.append(unique("people"), new_events(2))
        assert await take(events, 2) == [0, 1]
        await conn.delete_stream(unique("people"), expected=ANY)
        with pytest.raises(StreamNotFound):
            await conn.read_event(unique("people"), 0)
        await assert_no_event(events)
        await conn.append(unique("people"), new_events(1))
        assert await take(events, 1) == [2]


@pytest.mark.server
async def test_a_hard_delete_ends_the_subscription(conn):
    async with conn.subscribe_live(unique("people")) as events:
        await conn.append(unique("people"), new_events(2))
        assert await take(events, 2) == [0, 1]
        await conn.delete_stream(unique("people"), expected=ANY, hard=True)
        with pytest.raises(StreamDeleted), promptly():
            await anext(events)
    assert_nothing_left(conn)
    await conn.ping()


@pytest.mark.server
async def test_a_hard_deleted_stream_raises(conn, hard_deleted):
    with pytest.raises(StreamDeleted):
        async with conn.subscribe_live(unique("people")) as events:
            await anext(events)
    assert_nothing_left(conn)


async def test_a_hard_delete_does_not_end_a_subscription_to_all(conn):
    async with conn.subscribe_all_live() as events:
        await conn.append("places", new_events(1))
        await conn.delete_stream("places", expected=ANY, hard=True)
        assert await take_user_streams(events, 2) == ["places", "places"]
        await conn.append("people", new_events(1))
        assert await take_user_streams(events, 1) == ["people"]


@pytest.mark.server
async def test_pushed_events_are_like_read_ones(conn):
    async with conn.subscribe_live(unique("people")) as events:
        await conn.append(unique("people"), new_events(1))
        pushed = await anext(events)
    read = await conn.read_event(unique("people"), 0)
    assert pushed == read
    for name in ("stream", "number", "id", "type", "data", "metadata", "created", "is_json", "checkpoint"):
        assert getattr(pushed, name) == getattr(read, name)


# --- consumers


async def test_a_second_consumer_is_refused(conn):
    async with conn.subscribe_live("people") as events, trio.open_nursery() as nursery:
        nursery.start_soon(assert_no_event, events)
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(trio.BusyResourceError):
            await anext(events)
        nursery.cancel_scope.cancel()


# --- how one ends


async def test_an_error_in_the_consumer_unsubscribes(peer, nursery):
    async def fail_in_a_subscription():
        async with conn.subscribe_live("s"):
            raise ZeroDivisionError

    async with open_to(peer) as conn:
        call = Call(nursery, fail_in_a_subscription)
        subscribed = await confirm(peer)
        assert isinstance(await call.error(), ZeroDivisionError)
        left = await peer.receive(Command.UNSUBSCRIBE_FROM_STREAM)
        assert left.correlation == subscribed.correlation


async def test_a_drop_by_the_server_ends_only_the_subscription(peer, peer_conn, nursery):
    """The reason is OTHER, because live subscriptions have no limit of consumers."""
    nursery.start_soon(confirm, peer)
    async with peer_conn.subscribe_live("s") as events:
        (request,) = [one for one in peer.log if one.command == Command.SUBSCRIBE_TO_STREAM]
        peer.send(Command.SUBSCRIPTION_DROPPED, request.correlation, dropped(Drop.SubscriberMaxCountReached))
        with pytest.raises(SubscriptionDropped) as info:
            await anext(events)
    assert info.value.reason is DropReason.OTHER
    await peer_conn.ping()


async def test_a_drop_by_a_stopping_server_subscribes_again(peer, peer_conn, nursery):
    """It subscribes again while the connection is open."""
    nursery.start_soon(confirm, peer)
    async with peer_conn.subscribe_live("s") as events:
        (request,) = [one for one in peer.log if one.command == Command.SUBSCRIBE_TO_STREAM]
        peer.send(Command.SUBSCRIPTION_DROPPED, request.correlation, dropped(Drop.Unsubscribed))
        peer.always(READ, READ_COMPLETED, page([5], 6, end=True, last=5))
        nursery.start_soon(partial(confirm, peer, 5, then=[6]))
        assert await take_items(events, 3) == [Reconnected(gap_possible=False), 5, 6]


async def test_access_denied_is_raised_on_entering(node):
    async with connected(node, username="", password="") as conn:
        with pytest.raises(AccessDenied):
            async with conn.subscribe_all_live():
                pytest.fail("it was let in")


async def test_events_in_the_packet_of_the_confirmation_arrive(peer, peer_conn, nursery):
    nursery.start_soon(partial(confirm, peer, then=[5, 6]))
    async with peer_conn.subscribe_live("s") as events:
        assert await take(events, 2) == [5, 6]
