"""Subscriptions to streams of links, truncated ones, those with rights, and events that are unlike others."""

from functools import partial
from itertools import pairwise

import pytest
import trio
import trio.testing

from tests.behaviours.consuming import (
    assert_no_event,
    connected,
    disconnect_every,
    next_item,
    take,
    take_items,
    take_slowly,
    take_until_caught_up,
    write_singly,
)
from tests.support.helpers import new_events
from tests.support.peer import Call
from tests.support.server import unique
from trio_extreme import ANY, END, AccessDenied, CaughtUp, Credentials, Event, FrameTooLarge, NewEvent, StreamDeleted

# --- links


async def link_people(conn, count):
    """Append this many links, after two ordinary events."""
    await conn.append(unique("people"), new_events(count))
    await conn.append(unique("links"), new_events(2))
    async for event in conn.read_stream(unique("people")):
        await conn.append(unique("links"), NewEvent.link(event))


@pytest.mark.server
async def test_links_are_counted_by_their_own_numbers(conn):
    await link_people(conn, 3)
    async with conn.subscribe(unique("links"), page_size=2) as events:
        read = [await next_item(events) for _ in range(5)]
        await conn.append(unique("people"), new_events(1))
        await conn.append(unique("links"), NewEvent.link(await conn.read_event(unique("people"), 3)))
        read.append(await next_item(events))
    assert [(event.stream, event.number) for event in read[2:]] == [(unique("people"), number) for number in range(4)]
    assert [event.checkpoint for event in read] == list(range(6))
    async with conn.subscribe(unique("links"), after=read[3].checkpoint) as events:
        assert await take_until_caught_up(events) == [2, 3]
    async with conn.subscribe(unique("links"), start=3, resolve_links=False) as events:
        assert await take_until_caught_up(events) == [3, 4, 5]


async def test_links_to_deleted_events_are_unresolved(conn, node):
    """Stored, pushed, and after a reconnect."""
    await link_people(conn, 3)
    gone = await conn.read_event("people", 0)
    await conn.delete_stream("people", expected=ANY, hard=True)
    async with conn.subscribe("links") as events:
        assert [(await next_item(events)).resolved for _ in range(5)] == [True, True, False, False, False]
        await take_until_caught_up(events)
        for checkpoint in (5, 6):
            await conn.append("links", NewEvent.link(gone))
            event = await next_item(events)
            assert (event.resolved, event.checkpoint) == (False, checkpoint)
            node.faults.kill_connections()
        assert await take_until_caught_up(events) == []


async def test_a_link_to_a_tombstone_does_not_end_a_subscription(conn):
    await conn.append("people", new_events(1))
    await conn.append("links", new_events(1))
    await conn.delete_stream("people", expected=ANY, hard=True)
    (tombstone,) = [event async for event in conn.read_all() if event.type == "$streamDeleted"]
    for resolve_links in (True, False):
        async with (
            conn.subscribe("links", start=END, resolve_links=resolve_links) as events,
            conn.subscribe_live("links", resolve_links=resolve_links) as live,
        ):
            await conn.append("links", [NewEvent.link(tombstone), *new_events(1)])
            for each in (events, live):
                checkpoints = [(await next_item(each)).checkpoint for _ in range(2)]
                assert checkpoints[1] == checkpoints[0] + 1


@pytest.mark.server
async def test_an_event_with_the_type_of_a_tombstone_is_delivered(conn, node):
    """Any event can have this type. Over gRPC, servers then end the subscription as if the stream were deleted."""
    async with conn.subscribe(unique("people")) as events, conn.subscribe_live(unique("people")) as live:
        await take_until_caught_up(events)
        # The server may still be reading the stream, and only pushed events end a subscription.
        await trio.sleep(0.1)
        for number in range(1 if node.settings.grpc else 3):
            await conn.append(unique("people"), NewEvent("$streamDeleted"))
            assert await take(events, 1) == await take(live, 1) == [number]
        if node.settings.grpc:
            for each in (events, live):
                with pytest.raises(StreamDeleted):
                    await take(each, 1)


# --- truncated


@pytest.mark.parametrize("metadata", [{"$maxCount": 3}, {"$tb": 7}])
@pytest.mark.server
async def test_truncated_events_are_skipped(metadata, conn):
    await conn.append("$$" + unique("people"), NewEvent.json("$metadata", metadata))
    await conn.append(unique("people"), new_events(10))
    async with (
        conn.subscribe(unique("people"), page_size=2) as events,
        conn.subscribe(unique("people"), after=1) as later,
    ):
        assert await take_items(events, 4) == await take_items(later, 4) == [7, 8, 9, CaughtUp()]
        await conn.append(unique("people"), new_events(3))
        assert await take_items(events, 3) == await take_items(later, 3) == [10, 11, 12]


@pytest.mark.server
async def test_a_truncation_between_pages_skips_ahead(conn):
    await conn.append(unique("people"), new_events(100))
    async with conn.subscribe(unique("people"), page_size=2) as events:
        assert await take(events, 1) == [0]
        await conn.append("$$" + unique("people"), NewEvent.json("$metadata", {"$tb": 95}))
        numbers = await take_until_caught_up(events)
        assert numbers[-5:] == [95, 96, 97, 98, 99]
        assert len(numbers) < 10


@pytest.mark.slow
async def test_max_count_one_does_not_stall_a_subscription(node):
    """Its consumer is slow. Events that were truncated before it read them are not a gap."""
    async with connected(node, buffer_events=3) as conn, trio.open_nursery() as nursery:
        await conn.append("$$people", NewEvent.json("$metadata", {"$maxCount": 1}))
        async with conn.subscribe("people") as events:
            nursery.start_soon(partial(write_singly, conn, 200, pause=0.001))
            numbers = []
            while 199 not in numbers:
                numbers += await take_slowly(events, 1, 0.01)
            assert numbers == sorted(set(numbers))
            assert trio.current_time() < 10
            await assert_no_event(events)


@pytest.mark.server
async def test_a_truncation_past_the_end_hides_new_events_too(conn, node, three_events):
    """Over gRPC, servers push them all the same."""
    await conn.append("$$" + unique("people"), NewEvent.json("$metadata", {"$tb": 10}))
    async with conn.subscribe(unique("people")) as events, conn.subscribe(unique("people"), after=1) as later:
        assert await take_items(events, 1) == await take_items(later, 1) == [CaughtUp()]
        # The client catches up by a read of its own. Until the server's subscription is live too, it hides events.
        await trio.sleep(0.2)
        await conn.append(unique("people"), new_events(10))
        assert await take(events, 3) == await take(later, 3) == ([3, 4, 5] if node.settings.grpc else [10, 11, 12])


# --- rights


ADMIN = Credentials("admin", "changeit")


async def test_each_subscription_reconnects_with_its_own_credentials(conn, node):
    await conn.append("people", new_events(1))
    async with (
        connected(node, username="ops") as ops,
        ops.subscribe("people") as events,
        ops.subscribe_live("people") as live,
        ops.subscribe("people", credentials=ADMIN) as admin_events,
        ops.subscribe_live("people", credentials=ADMIN) as admin_live,
    ):
        assert await take_until_caught_up(events) == await take_until_caught_up(admin_events) == [0]
        await conn.append("$$people", NewEvent.json("$metadata", {"$acl": {"$r": "$admins"}}))
        node.faults.kill_connections()
        for each in (events, live):
            with pytest.raises(AccessDenied):
                await next_item(each)
        await conn.append("people", new_events(1))
        assert await take(admin_events, 1) == await take(admin_live, 1) == [1]


# --- large events


@pytest.mark.parametrize("stored", [False, True])
async def test_an_event_above_the_frame_limit_raises(stored, node):
    large = NewEvent("happened", bytes(100_000))
    async with connected(node) as writer, connected(node, max_frame_size=65_536) as conn:
        await writer.append("people", new_events(2))
        async with conn.subscribe("people") as events:
            if stored:
                await writer.append("people", large)
                assert await take(events, 2) == [0, 1]
            else:
                assert await take_until_caught_up(events) == [0, 1]
                await writer.append("people", large)
            with pytest.raises(FrameTooLarge):
                await next_item(events)
        assert conn.statistics().reconnects == 0


# --- all of it at once


@pytest.mark.slow
async def test_caught_up_never_comes_twice_in_a_row(node):
    async with connected(node, buffer_events=5) as conn, connected(node) as writer, trio.open_nursery() as nursery:
        nursery.start_soon(partial(write_singly, writer, 300, pause=0.003))
        nursery.start_soon(disconnect_every, 0.11, node)
        async with conn.subscribe("people", page_size=5) as events, conn.subscribe_all(page_size=5) as log:
            calls = [Call(nursery, record_items, each, 299) for each in (events, log)]
            for items in [await call.value() for call in calls]:
                assert [pair for pair in pairwise(items) if pair[0] == pair[1]] == []
                assert items.count(CaughtUp()) > 3
            nursery.cancel_scope.cancel()


async def record_items(events, last):
    """Return checkpoints and notices up to this event number, pausing now and then."""
    received = []
    notices = events.with_notices()
    number = -1
    while number < last:
        item = await next_item(notices)
        received.append(item.checkpoint if isinstance(item, Event) else item)
        if isinstance(item, Event) and item.stream == "people":
            number = item.number
            await trio.sleep(0.02 if number % 10 == 0 else 0)
    return received


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1"])
async def test_truncating_before_the_largest_number_empties_a_stream(conn, three_events):
    """From 4.1.1 on this means soft-deleted. 3.9.4 points to a next page that it cannot read."""
    await conn.update_metadata("people", truncate_before=2**63 - 1)
    for backwards in (False, True):
        assert [event async for event in conn.read_stream("people", backwards=backwards, missing_ok=True)] == []
    async with conn.subscribe("people") as events:
        assert await take_until_caught_up(events) == []
