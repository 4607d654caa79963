"""A stream that has lost its limit after a scavenge has numbers without events, which a server steps through."""

import pytest

from tests.support.helpers import new_events
from tests.support.scavenged import scavenge
from trio_extreme import EventNotFound, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.embedded.storage import reading

GONE = 3000


@pytest.fixture(params=["22.10", "26.1"], ids=["tcp", "grpc"])
async def conn(request, autojump_clock):
    """Of the stream s, only the last three events are left."""
    async with (
        open_node(port=None, version=request.param) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        await conn.append("s", new_events(GONE + 3))
        await scavenge(conn, s=GONE)
        await conn.update_metadata("s", truncate_before=None)
        yield conn


@pytest.fixture
def steps(conn, monkeypatch):
    """Gets an item each time that the node looks for events of a stream."""
    steps, look = [], reading._unexpired
    monkeypatch.setattr(reading, "_unexpired", lambda *args: steps.append(args) or look(*args))
    return steps


async def numbers(conn, **options):
    return [event.number - GONE async for event in conn.read_stream("s", **options)]


async def test_reading_a_few_events_costs_what_reading_all_costs(conn, steps):
    assert await numbers(conn) == [0, 1, 2]
    whole = len(steps)
    assert whole < 100
    for count in (1, 2):
        steps.clear()
        reader = conn.read_stream("s", count=count)
        assert [event.number - GONE async for event in reader] == [0, 1][:count]
        assert reader.last_number == GONE + 2
        assert len(steps) < whole + 30


async def test_nothing_else_goes_through_the_numbers(conn, steps):
    assert await numbers(conn, backwards=True) == [2, 1, 0]
    assert await numbers(conn, backwards=True, count=1) == [2]
    assert await numbers(conn, backwards=True, count=1, start=GONE - 1) == []
    assert await numbers(conn, backwards=True, page_size=1) == [2, 1, 0]
    assert await conn.last_number("s") == GONE + 2
    with pytest.raises(EventNotFound):
        await conn.read_event("s", 0)
    assert len(steps) < 20


async def test_a_subscription_with_small_pages_gets_through_the_numbers(conn):
    async with conn.subscribe("s", page_size=2, after=GONE - 100) as events:
        assert [(await anext(events)).number - GONE for _ in range(3)] == [0, 1, 2]
