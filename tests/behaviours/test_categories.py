"""The streams of projections, as a client sees them."""

import pytest
import trio

from tests.support.helpers import new_events
from trio_extreme import NewEvent
from trio_extreme.embedded import open_node


@pytest.fixture
async def node(version, autojump_clock):
    """An empty node that projects."""
    async with open_node(port=None, version=version, projections=True) as opened:
        yield opened


def described(event):
    return f"{event.number}@{event.stream} by {event.checkpoint}"


async def test_streams_lists_each_stream_once(conn):
    for stream in ("people-1", "orders", "people-2", "people-1"):
        await conn.append(stream, new_events(2))
    async with conn.subscribe("$streams") as events:
        async for event in events:
            assert event.number == 0
            assert event.stream == ["people-1", "orders", "people-2"][event.checkpoint]
            if event.checkpoint == 2:
                break


async def test_a_category_ends_at_the_first_dash(conn):
    for stream in ("people-of-the-house-1", "people-1", "people_of-1", "people"):
        await conn.append(stream, new_events(1))
    await trio.sleep(1)
    read = [described(event) async for event in conn.read_stream("$ce-people")]
    assert read == ["0@people-of-the-house-1 by 0", "0@people-1 by 1"]
    assert await conn.last_number("$ce-people_of") == 0
    assert await conn.last_number("$ce-people-of-the-house") is None


async def test_a_category_is_followed_across_restarts_of_the_node(node, conn):
    async with conn.subscribe("$ce-people", page_size=2) as events:
        seen = []
        for number in range(6):
            await conn.append(f"people-{number % 2}", new_events(1))
            if number % 2:
                node.faults.restart(down=0.5)
            seen.append(described(await anext(aiter(events))))
    assert seen == [f"{number // 2}@people-{number % 2} by {number}" for number in range(6)]


async def test_a_link_to_a_hard_deleted_stream_is_unresolved(conn):
    await conn.append("people-1", new_events(1))
    await trio.sleep(1)
    await conn.delete_stream("people-1", expected=0, hard=True)
    await conn.append("people-2", new_events(1))
    await trio.sleep(1)
    dead, tombstone, alive = [event async for event in conn.read_stream("$ce-people")]
    assert (dead.resolved, dead.type, dead.data) == (False, "$>", b"0@people-1")
    assert not tombstone.resolved
    assert (alive.resolved, alive.stream) == (True, "people-2")


async def test_each_event_type_has_a_stream(conn):
    await conn.append("people-1", [NewEvent("born"), NewEvent("named")])
    await conn.append("orders", NewEvent("born"))
    await trio.sleep(1)
    assert [described(event) async for event in conn.read_stream("$et-born")] == [
        "0@people-1 by 0",
        "0@orders by 1",
    ]
    assert [described(event) async for event in conn.read_stream("$et-named")] == ["1@people-1 by 0"]
