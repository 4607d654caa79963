"""Secondary indexes: reading, subscribing and listening."""

import pytest
import trio

from tests.support.grpc_nodes import open_over_grpc
from trio_extreme import (
    ALL,
    END,
    BadRequest,
    CaughtUp,
    Filter,
    InvalidArgument,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    Unsupported,
    open_connection,
)
from trio_extreme.embedded.grpc import indexes

ORDERS = Filter.by_index("$idx-ce-order")


@pytest.fixture
async def both(autojump_clock):
    """The orders have the events 0 to 5, between those of other streams."""
    async with open_over_grpc() as (node, conn):
        for number in range(6):
            await conn.append(f"order-{number % 2}", NewEvent(str(number)))
            await conn.append("orders", NewEvent("x"))
        yield node, conn


@pytest.fixture
def conn(both):
    return both[1]


async def types(events, count=None):
    if count is None:
        return "".join([event.type async for event in events])
    return "".join([(await anext(events)).type for _ in range(count)])


@pytest.mark.parametrize("page_size", [None, 1, 2])
async def test_an_index_is_read_like_the_log(conn, page_size):
    third = [event async for event in conn.read_all(filter=ORDERS)][2].position
    for options, expected in (
        ({}, "012345"),
        ({"count": 2}, "01"),
        ({"start": third}, "2345"),
        ({"backwards": True}, "543210"),
        ({"backwards": True, "start": third}, "10"),
        ({"backwards": True, "start": third, "count": 1}, "1"),
        ({"backwards": True, "start": await conn.head(), "count": 3}, "543"),
        ({"start": await conn.head()}, ""),
    ):
        assert await types(conn.read_all(filter=ORDERS, page_size=page_size, **options)) == expected, options


async def test_the_other_kinds_of_names(conn):
    assert await types(conn.read_all(filter=Filter.by_index("$idx-et-x"))) == "x" * 6
    assert await types(conn.read_all(filter=Filter.by_index("$idx-ce-none"))) == ""
    unknown = Filter.by_index("$idx-nonsense")
    with pytest.raises(BadRequest, match="nonsense' not found"):
        await types(conn.read_all(filter=unknown))
    async with conn.subscribe_all(filter=unknown) as events:
        with pytest.raises(BadRequest, match="nonsense' not found"):
            await anext(events)


@pytest.mark.parametrize("names", [("ce-order",), ("$idx-ce-a", "$idx-ce-b")])
def test_a_filter_has_the_name_of_one_index(names):
    with pytest.raises(InvalidArgument, match=r"name must be .*'\$idx-ce-order'"):
        Filter("index", names)
    assert repr(ORDERS) == "Filter.by_index('$idx-ce-order')"


async def test_a_subscription_has_each_event_once_across_a_restart(both):
    node, conn = both
    first = await anext(conn.read_all(filter=ORDERS))
    async with (
        conn.subscribe_all(filter=ORDERS, after=first.checkpoint) as events,
        conn.subscribe_all(filter=ORDERS, start=END) as new,
    ):
        assert await types(events, 5) == "12345"
        await conn.append("order", NewEvent("6"))
        assert await types(events, 1) == "6"
        node.faults.restart(down=1)
        await conn.append("order-9", NewEvent("7"))
        assert (await types(events, 1), await types(new, 2)) == ("7", "67")


async def test_an_event_that_is_indexed_late_is_not_skipped(both, monkeypatch):
    """Servers index a moment after the append, so an index can catch up without the end of the log."""
    node, conn = both
    is_indexed = indexes._is_indexed
    monkeypatch.setattr(indexes, "_is_indexed", lambda record: record.type != "5" and is_indexed(record))
    async with conn.subscribe_all(filter=ORDERS) as events:
        items = events.with_notices()
        assert await types(items, 5) == "01234"
        assert isinstance(await anext(items), CaughtUp)
        monkeypatch.undo()
        node.cut_connections()
        with trio.fail_after(10):
            assert await types(events, 1) == "5"


async def test_a_listener_continues_from_its_checkpoint(conn):
    handled, checkpoints = [], MemoryCheckpoints()

    async def handle(event):
        await trio.lowlevel.checkpoint()
        handled.append(event.type)

    for _ in range(2):
        with trio.move_on_after(5):
            await Listener(conn, ALL, handle, filter=ORDERS, checkpoints=checkpoints, name="orders").run()
        await conn.append("order-1", NewEvent("6"))
    assert "".join(handled) == "0123456"


@pytest.mark.parametrize("version", ["22.10", "23.10"])
async def test_older_servers_and_tcp_refuse_instead_of_finding_nothing(version, autojump_clock):
    async with open_over_grpc(version) as (node, conn), open_connection(node.settings, connect=node.connect) as tcp:
        for one, text in ((conn, r"indexes.* since 25\.1"), (tcp, r"since 25\.1.* only over gRPC")):
            with pytest.raises(Unsupported, match=text):
                await types(one.read_all(filter=ORDERS))
            with pytest.raises(Unsupported, match=text):
                async with one.subscribe_all(filter=ORDERS) as events:
                    await anext(events)
        await conn.append("order-1", NewEvent("x"))
        async with conn.subscribe_all(filter=Filter.by_type("x")) as events:
            assert await types(events, 1) == "x"
