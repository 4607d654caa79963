"""After the last event that a filtered read has asked for, a server searches on up to the next match."""

import pytest
import trio

from tests.support.grpc_nodes import open_over_grpc
from tests.support.listening import Seen, listen
from tests.support.server import promptly, unique
from trio_extreme import ALL, Filter, NewEvent
from trio_extreme.embedded.grpc import pages, reading

ORDERS = Filter.by_stream("order-")


@pytest.fixture
def searching(monkeypatch, autojump_clock):
    """The reads that are in a part of the log without a match. Ten such events take a second."""

    async def send_slowly(reader, page):
        if not page and reader._matches is not None and reader._options.count:
            searching.add(reader)
            try:
                await trio.sleep(1)
            finally:
                searching.remove(reader)
        return await send_page(reader, page)

    searching = set()
    send_page = reading._Reader._send_page
    monkeypatch.setattr(reading._Reader, "_send_page", send_slowly)
    monkeypatch.setattr(pages, "PAGE", 10)
    return searching


async def add_others(conn, count=50):
    return (await conn.append(unique("other"), [NewEvent("Other") for _ in range(count)])).position


async def fill(conn):
    """Write three orders between other events, and return the positions just before and just after the orders."""
    await add_others(conn)
    before = await conn.head()
    await conn.append(unique("order-1"), [NewEvent("Placed") for _ in range(3)])
    after = await add_others(conn, 1)
    await add_others(conn)
    return before, after


@pytest.mark.parametrize("backwards", [False, True])
@pytest.mark.parametrize("page_size", [None, 1, 2])
@pytest.mark.parametrize(
    ("version", "filter"), [("23.10", ORDERS), ("26.1", ORDERS), ("26.0", Filter.by_index("$idx-et-Placed"))]
)
async def test_a_read_ends_with_its_last_event_and_cancels_the_search(searching, version, filter, page_size, backwards):
    async with open_over_grpc(version) as (_, conn):
        before, after = await fill(conn)
        start = after if backwards else before
        reader = conn.read_all(start=start, backwards=backwards, count=3, page_size=page_size, filter=filter)
        with promptly():
            assert [event.number async for event in reader] == sorted(range(3), reverse=backwards)
        await trio.sleep(0.01)
        assert not searching


async def test_a_call_that_has_sent_all_its_events_is_cancelled_while_the_reader_is_busy(searching):
    async with open_over_grpc() as (_, conn):
        _, after = await fill(conn)
        reader = conn.read_all(start=after, backwards=True, page_size=2, filter=ORDERS)
        await anext(reader)
        await trio.sleep(0.01)
        assert not searching
        assert [event.number async for event in reader] == [1, 0]


async def test_calls_that_brought_only_system_events_do_not_count_as_cut(searching):
    async with open_over_grpc("26.0", operation_timeout=5) as (_, conn):
        # Each call reaches its limit at the end of one of these runs.
        for count in (1, 8, 72):
            await add_others(conn)
            await conn.append("order-1", [NewEvent("$System") for _ in range(count)])
        await add_others(conn)
        await conn.append("order-1", NewEvent("Placed"))
        reader = conn.read_all(count=1, filter=Filter.by_index("$idx-ce-order"))
        assert [event.type async for event in reader] == ["Placed"]


async def test_a_listener_finds_its_next_event_without_waiting_for_a_second_one(searching):
    async with open_over_grpc() as (_, conn):
        before = await conn.head()
        written = await conn.append("order-1", NewEvent("Placed"))
        await add_others(conn)
        listener = listen(conn, Seen(), ALL, filter=ORDERS)
        with promptly():
            assert (await listener._source.find_next(before))[1] == written.position


@pytest.mark.parametrize("version", ["23.10", "26.1"])
@pytest.mark.server
async def test_a_hundred_cancelled_searches_leave_the_connection_usable(conn):
    before, after = await fill(conn)
    orders = Filter.by_stream(unique("order-"))
    for start, backwards in [(before, False), (after, True)] * 50:
        reader = conn.read_all(start=start, backwards=backwards, count=3, filter=orders)
        with promptly():
            assert [event.number async for event in reader] == sorted(range(3), reverse=backwards)
