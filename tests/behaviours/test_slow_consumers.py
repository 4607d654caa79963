"""Slow consumers: their buffers have limits, and they do not delay others."""

from functools import partial

import pytest
import trio
import trio.testing

from tests.behaviours.consuming import (
    assert_server_pushes_nothing,
    connected,
    take,
    take_items,
    take_slowly,
    take_until_caught_up,
    write_singly,
)
from tests.support.helpers import new_events
from trio_extreme import CaughtUp, FellBehind, NewEvent
from trio_extreme.wire.commands import Command

# --- live


async def test_a_slow_live_consumer_loses_nothing(conn):
    async with conn.subscribe_live("people") as events:
        await conn.append("people", new_events(2))
        assert await take_slowly(events, 2, 5.001) == [0, 1]


async def test_a_live_consumer_that_sleeps_keeps_the_connection(conn):
    async with conn.subscribe_live("people") as events:
        await conn.append("people", new_events(1))
        await trio.sleep(60)
        await conn.ping()
        assert await take(events, 1) == [0]
    assert conn.statistics().reconnects == 0


async def test_the_live_buffer_is_bounded_in_events(node):
    async with connected(node, buffer_events=10) as conn, conn.subscribe_live("people") as events:
        await write_singly(conn, 12)
        assert events.statistics().buffered_events == 10
        await assert_server_pushes_nothing(conn)
        assert await take(events, 12) == list(range(12))


async def test_the_live_buffer_is_bounded_in_bytes(node):
    large = [NewEvent("happened", bytes(1000)) for _ in range(12)]
    async with connected(node, buffer_bytes=10_000) as conn, conn.subscribe_live("people") as events:
        for event in large:
            await conn.append("people", event)
        assert conn.statistics().subscriptions[0].buffered_bytes <= 10_000
        assert 5 < events.statistics().buffered_events < 10
        assert await take(events, 12) == list(range(12))


# --- catching up


@pytest.mark.parametrize("setting", [{"buffer_events": 10}, {"buffer_bytes": 1000}])
async def test_the_catch_up_buffer_is_bounded_and_loses_nothing(setting, node):
    """A sleeping consumer holds at most its buffer, and gets every event when it wakes up."""
    async with connected(node, **setting) as conn, conn.subscribe("people", page_size=10) as events:
        await take_until_caught_up(events)
        for _ in range(50):
            await conn.append("people", new_events(10))
            (held,) = conn.statistics().subscriptions
            assert held.buffered_events <= 10
            assert held.buffered_bytes <= setting.get("buffer_bytes", 2000)
        await assert_server_pushes_nothing(conn, "places")
        received = await take_items(events, 502)
        assert [number for number in received if isinstance(number, int)] == list(range(500))
        assert FellBehind() in received
        assert received[-1] == CaughtUp()
        # Then it is live again.
        await conn.append("people", new_events(1))
        assert await take_items(events, 1) == [500]


@pytest.mark.slow
async def test_a_consumer_slower_than_the_writer_loses_nothing(node):
    async with (
        connected(node, buffer_events=50) as conn,
        trio.open_nursery() as nursery,
        conn.subscribe("people", page_size=50) as events,
    ):
        nursery.start_soon(partial(write_singly, conn, 500, pause=0.001))
        assert await take_slowly(events, 500, 0.005) == list(range(500))


@pytest.mark.slow
async def test_a_consumer_that_sleeps_disturbs_nobody(node, nursery):
    settings = {"buffer_events": 10}
    async with connected(node, **settings) as conn, conn.subscribe("people"), conn.subscribe_live("people"):
        async with conn.subscribe("people") as sleeper, conn.subscribe("people") as events:
            await take_until_caught_up(sleeper)
            await take_until_caught_up(events)
            for number in range(100):
                await conn.append("people", new_events(1))
                assert await take(events, 1) == [number]
            await trio.sleep(60)
            await conn.ping()
            assert await take(sleeper, 100) == list(range(100))
        assert conn.statistics().reconnects == 0


# --- large events


async def test_pages_shrink_to_fit_the_frame_limit(node):
    async with connected(node) as writer:
        for _ in range(20):
            await writer.append("people", NewEvent("happened", bytes(20_000)))
        async with connected(node, max_frame_size=65_536) as conn, conn.subscribe("people") as events:
            assert await take_until_caught_up(events) == list(range(20))
            assert conn.statistics().reconnects == 0
            await writer.append("people", NewEvent("happened", bytes(20_000)))
            assert await take(events, 1) == [20]


async def test_a_page_that_kills_the_connection_is_retried(conn, node):
    await conn.append("people", new_events(2000))
    async with conn.subscribe("people", page_size=400) as events:
        assert await take(events, 500) == list(range(500))
        node.faults.drop_reply(Command.READ_STREAM_EVENTS_FORWARD, count=2, kill=True)
        assert await take(events, 1500) == list(range(500, 2000))
