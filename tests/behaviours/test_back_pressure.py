"""Back-pressure: slow consumers miss nothing and receive nothing twice."""

from functools import partial

import pytest
import trio

from tests.behaviours.consuming import (
    assert_no_event,
    assert_silent,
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
from trio_extreme import CaughtUp, FellBehind, Reconnected, StreamDeleted, StreamMissing


@pytest.fixture
async def small_conn(node):
    """A connection on which a consumer soon falls behind."""
    async with connected(node, page_size=10, buffer_events=10) as conn:
        yield conn


# --- across a broken connection


async def test_events_written_while_offline_arrive_once(conn, node, nursery, three_events):
    async with conn.subscribe("people") as events:
        assert await take_until_caught_up(events) == [0, 1, 2]
        node.faults.kill_connections()
        async with connected(node) as writer:
            # The clock stands still while any task works, so there is no new connection yet.
            await write_singly(writer, 50)
            assert conn.statistics().reconnects == 0
            consumer = Call(nursery, take_items, events, 102)
            await trio.sleep(0.95)
            await write_singly(writer, 50)
        assert await consumer.value() == [Reconnected(gap_possible=False), *range(3, 53), CaughtUp(), *range(53, 103)]
        await assert_silent(events)


@pytest.mark.slow
async def test_repeated_disconnects_lose_no_event(conn, node):
    """While pages are read, while it goes live, and live."""
    await conn.append("people", new_events(101))
    async with connected(node) as writer, trio.open_nursery() as nursery:
        nursery.start_soon(partial(write_singly, writer, 100, pause=0.05))
        nursery.start_soon(disconnect_every, 0.12, node)
        async with conn.subscribe("people", page_size=10) as events:
            assert await take_slowly(events, 201, 0.01) == list(range(201))
            nursery.cancel_scope.cancel()
    assert conn.statistics().reconnects > 10


# --- more at once than is buffered


@pytest.mark.slow
async def test_an_overflow_falls_back_to_pages(node):
    async with connected(node, buffer_events=10) as conn, conn.subscribe("people", page_size=10) as events:
        assert await take_items(events, 2) == [StreamMissing("people"), CaughtUp()]
        for first in range(0, 1000, 100):
            await conn.append("people", new_events(100))
            assert await take_items(events, 102) == [FellBehind(), *range(first, first + 100), CaughtUp()]


async def test_an_overflow_on_a_soft_deleted_stream_loses_nothing(conn, small_conn, soft_deleted):
    async with small_conn.subscribe("people") as events:
        assert await take_items(events, 2) == [StreamMissing("people"), CaughtUp()]
        await conn.append("people", new_events(100))
        assert await take_items(events, 102) == [FellBehind(), *range(3, 103), CaughtUp()]
        await assert_silent(events)


async def test_an_overflow_on_a_recreated_stream_loses_nothing(conn, small_conn, soft_deleted):
    await conn.append("people", new_events(3))
    async with small_conn.subscribe("people") as events:
        assert await take_items(events, 4) == [3, 4, 5, CaughtUp()]
        await conn.append("people", new_events(100))
        assert await take_items(events, 102) == [FellBehind(), *range(6, 106), CaughtUp()]


async def test_a_hard_deleted_stream_ends_only_its_own_subscription(conn, small_conn, hard_deleted):
    async with small_conn.subscribe("people") as events, small_conn.subscribe("places") as others:
        with pytest.raises(StreamDeleted):
            await next_item(events)
        await conn.append("places", new_events(1))
        assert await take(others, 1) == [0]


# --- while events are written


@pytest.mark.parametrize("pause", [0, 0.001])
@pytest.mark.parametrize("head_start", [0, pytest.param(0.1, marks=pytest.mark.long)])
@pytest.mark.slow
async def test_concurrent_appends_arrive_in_order(pause, head_start, small_conn):
    async with trio.open_nursery() as nursery:
        await small_conn.append("people", new_events(200))
        nursery.start_soon(partial(write_singly, small_conn, 200, pause=pause))
        await trio.sleep(head_start)
        async with small_conn.subscribe("people") as events:
            assert await take_slowly(events, 400, 0.002) == list(range(400))
            await assert_no_event(events)


# --- at the consumer's pace


@pytest.mark.slow
async def test_a_slow_consumer_keeps_its_connection(small_conn):
    """The subscription waits for its consumer, and heartbeats continue meanwhile."""
    async with small_conn.subscribe("people") as events:
        await small_conn.append("people", new_events(3))
        assert await take_slowly(events, 3, 5.001) == [0, 1, 2]
        await small_conn.append("people", new_events(100))
        assert await take_slowly(events, 100, 5.001) == list(range(3, 103))
        assert small_conn.statistics().reconnects == 0


async def test_order_is_kept_across_a_disconnect(conn, node):
    await conn.append("people", new_events(101))
    async with conn.subscribe("people") as events:
        assert await take_items(events, 102) == [*range(101), CaughtUp()]
        await write_singly(conn, 50)
        node.faults.kill_connections()
        await write_singly(conn, 50)
        received = await take_items(events, 102)
        assert [number for number in received if isinstance(number, int)] == list(range(101, 201))
        assert received.count(Reconnected(gap_possible=False)) == received.count(CaughtUp()) == 1


@pytest.mark.slow
async def test_pages_of_one_event_lose_nothing(conn):
    await conn.append("people", new_events(101))
    async with conn.subscribe("people", page_size=1) as events, trio.open_nursery() as nursery:
        nursery.start_soon(partial(write_singly, conn, 100, pause=0.005))
        assert await take_slowly(events, 201, 0.01) == list(range(201))
