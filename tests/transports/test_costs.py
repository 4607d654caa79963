"""Round trips, downloaded bytes, memory, slow links, and many subscriptions."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

import trio_extreme as te
from tests.support.helpers import new_events
from tests.support.link import open_link

KIB = 1024
WINDOW = 2.5 * 1024 * KIB
"""How far a read may be ahead of its reader: the next page, and the window of its call."""
ENVELOPE = 130
"""No event's message is smaller than its data and this many bytes."""


@pytest.fixture
def protocol():
    return "grpc"


@asynccontextmanager
async def linked(node, settings=None, **options):
    async with (
        open_link(node.connect, **options) as link,
        te.open_connection(settings or node.settings, connect=link.connect) as conn,
    ):
        link.downloaded = 0
        yield link, conn


async def fill(conn, stream, count, size):
    batch = max(1, min(count, 500, 500_000 // size))
    for _ in range(count // batch):
        await conn.append(stream, [te.NewEvent("happened", bytes(size)) for _ in range(batch)])


async def count(reader):
    return sum([len(page) async for page in reader.pages()])


async def catch_up(subscription, number):
    async with subscription as events:
        for _ in range(number):
            await anext(events)
    return number


READS = {
    "stream": lambda conn, _number: count(conn.read_stream("people")),
    "backwards": lambda conn, _number: count(conn.read_stream("people", backwards=True)),
    "count": lambda conn, number: count(conn.read_stream("people", count=number)),
    "all": lambda conn, _number: count(conn.read_all()),
    "filtered": lambda conn, _number: count(conn.read_all(filter=te.Filter.by_type("happened"))),
    "catch-up": lambda conn, number: catch_up(conn.subscribe("people"), number),
    "catch-up on all": lambda conn, number: catch_up(conn.subscribe_all(), number),
}


@pytest.mark.parametrize("number", [10, 500])
async def test_reading_small_events_takes_one_round_trip(node, conn, number):
    await fill(conn, "people", number, 200)
    trips = {}
    for name, read in READS.items():
        async with linked(node, round_trip=0.1) as (_, far):
            started = trio.current_time()
            assert await read(far, number) == number
            trips[name] = round((trio.current_time() - started) / 0.1, 1)
    assert trips == dict.fromkeys(READS, 1)


async def test_loading_a_stream_and_appending_to_it_takes_two_round_trips(node, conn):
    await fill(conn, "people", 100, 200)
    async with linked(node, round_trip=0.1) as (_, far):
        started = trio.current_time()
        reader = far.read_stream("people")
        await count(reader)
        await far.append("people", new_events(1), expected=reader.last_number)
        assert trio.current_time() - started == pytest.approx(0.2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "number"),
    [({"count": 20, "backwards": True}, 20), ({"count": 700}, 700), ({"page_size": 10}, 1500), ({}, 1500)],
)
async def test_a_whole_read_downloads_little_more_than_its_events(node, conn, options, number):
    await fill(conn, "people", 1500, 1000)
    async with linked(node, round_trip=0.03) as (link, far):
        assert await count(far.read_stream("people", **options)) == number
        await trio.sleep(3)
        assert link.downloaded <= 1.2 * number * (1000 + ENVELOPE) + 64 * KIB


@pytest.mark.long
async def test_many_readers_with_small_pages_download_their_events_once(node, conn):
    await fill(conn, "people", 200, 1000)
    async with linked(node, round_trip=0.03) as (link, far):
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(count, far.read_stream("people", page_size=10))
        assert link.downloaded <= 1.2 * 20 * 200 * (1000 + ENVELOPE) + 64 * KIB


@pytest.mark.parametrize("is_closed", [True, False])
async def test_an_abandoned_read_downloads_at_most_a_window_more(node, conn, is_closed):
    await fill(conn, "people", 500, 10_000)
    async with linked(node, round_trip=0.03) as (link, far), AsyncExitStack() as stack:
        reader = await stack.enter_async_context(far.read_stream("people"))
        page = await anext(reader.pages())
        if is_closed:
            await stack.aclose()
        await trio.sleep(3)
        assert link.downloaded <= 1.2 * len(page) * (10_000 + ENVELOPE) + 64 * KIB + WINDOW


@pytest.mark.long
async def test_large_events_after_small_ones_come_in_small_pages(node, conn):
    await fill(conn, "people", 72, 100)
    await fill(conn, "people", 20, 500_000)
    async with linked(node) as (link, far):
        taken = 0
        async for page in far.read_stream("people").pages():
            await trio.sleep(0.1)
            assert link.downloaded - taken < 2 * WINDOW
            taken += sum(len(event.data) for event in page)
    assert taken == 72 * 100 + 20 * 500_000


async def test_a_large_event_on_a_slow_link_is_not_silence(node, conn):
    await fill(conn, "people", 1, 900_000)
    async with linked(node, rate=100_000) as (link, far):
        assert len((await far.read_event("people", 0)).data) == 900_000
        assert (far.statistics().reconnects, link.downloaded // 900_000) == (0, 1)


async def test_a_long_read_on_a_slow_link_downloads_nothing_twice(node, conn):
    await fill(conn, "people", 3, 900_000)
    async with linked(node, rate=100_000) as (link, far):
        assert await count(far.read_stream("people")) == 3
        assert (far.statistics().reconnects, link.downloaded // 900_000) == (0, 3)


@pytest.mark.parametrize(("size", "rate"), [(900_000, 100_000), pytest.param(10_000_000, 2e6, marks=pytest.mark.long)])
async def test_a_large_append_on_a_slow_link_is_uploaded_once(node, size, rate):
    async with linked(node, rate=rate) as (link, far):
        await far.append("people", [te.NewEvent("happened", bytes(size // 20)) for _ in range(20)])
        assert (far.statistics().reconnects, len(link.uploaded) // size) == (0, 1)


@pytest.mark.parametrize("number", [120, pytest.param(1000, marks=pytest.mark.long)])
@pytest.mark.slow
async def test_many_subscriptions_work_on_one_connection(node, number):
    async with linked(node) as (link, conn):
        await conn.append("people", new_events(1))
        async with AsyncExitStack() as stack:
            subscriptions = [await stack.enter_async_context(conn.subscribe("people")) for _ in range(number)]
            for events in subscriptions:
                assert [type(item) for item in [await anext(events.with_notices()) for _ in range(2)]][1] is te.CaughtUp
            await conn.append("people", new_events(1))
            assert [(await anext(events)).number for events in subscriptions] == [1] * number
        assert (conn.statistics().reconnects, link.connections) == (0, number // 100 + 1)
