"""A stream prefix that begins with `$idx-` selects an index on the servers that have indexes."""

import pytest
import trio

from tests.conftest import node
from tests.support.grpc_nodes import open_over_grpc, types_in
from tests.support.index_lag import IndexLag
from tests.support.indexes import FILTERS, GENERATIONS, connect, follow, in_log, open_with_tcp, read, shrink_batches
from tests.support.server import unique
from trio_extreme import (
    ALL,
    ANY,
    START,
    CaughtUp,
    Filter,
    InvalidArgument,
    NewEvent,
    PersistentSettings,
    open_connection,
)
from trio_extreme.copying import find_differences, open_copier
from trio_extreme.embedded import open_node

__all__ = ["node"]  # The node of this folder would ignore credentials.

pytestmark = pytest.mark.usefixtures("autojump_clock")

ORDERS = Filter.by_stream("$idx-ce-order")
FROM_START = PersistentSettings(start_from=START)


@pytest.mark.parametrize("version", GENERATIONS)
@pytest.mark.parametrize("name", FILTERS)
async def test_reads_and_subscriptions_have_every_event(monkeypatch, version, name):
    shrink_batches(monkeypatch, 4, flush=20)
    async with open_over_grpc(version) as (_, conn):
        await conn.append("order-1", [NewEvent("Placed") for _ in range(23)])
        expected = await in_log(conn, name)
        assert len(expected) == 23
        assert await read(conn, Filter.by_stream(name)) == expected
        assert await read(conn, Filter.by_stream(name), backwards=True) == expected[::-1]
        assert await follow(conn, Filter.by_stream(name)) == expected


async def test_a_subscription_gets_the_event_that_the_index_lacked_at_its_start(monkeypatch):
    async with open_over_grpc() as (_, conn):
        lag = IndexLag(conn, monkeypatch)
        lag.stop_at((await conn.append("order-1", NewEvent("Early"))).position)
        await conn.append("order-1", NewEvent("Late"))
        async with conn.subscribe_all(filter=ORDERS) as events:
            async for item in events.with_notices():
                if isinstance(item, CaughtUp):
                    break
            await lag.end()
            await conn.append("order-1", NewEvent("Next"))
            assert (await anext(events)).type == "Late"


async def test_a_transaction_that_one_spelling_has_met_protects_the_other(monkeypatch):
    shrink_batches(monkeypatch, 2)
    async with open_with_tcp("26.1") as (node, tcp), connect(node) as conn:
        async with tcp.transaction("order-1", expected=ANY) as transaction:
            await transaction.write(NewEvent("Inside"))
            await tcp.append("order-2", [NewEvent("Meanwhile") for _ in range(4)])
        await tcp.append("order-2", NewEvent("After"))
        expected = await in_log(conn, "$idx-ce-order")
        await read(conn, Filter.by_index("$idx-ce-order"), start=expected[4])
        assert await read(conn, ORDERS) == expected


@pytest.mark.parametrize("version", ["23.10", "26.1"])
@pytest.mark.server
async def test_the_server_decides_what_the_prefix_means(conn, node, version):
    category = unique("order")
    by_prefix = Filter.by_stream(f"$idx-ce-{category}")
    start = await conn.head()
    await conn.append(f"{category}-1", NewEvent("Indexed"))
    if node.settings.grpc and version >= "25.1":
        expected = "Indexed"
        with pytest.raises(InvalidArgument, match="no events"):
            await conn.create_persistent(ALL, unique("g"), filter=by_prefix)
    else:
        expected = "Named"
        await conn.append(f"$idx-ce-{category}-1", NewEvent("Named"))
    async with conn.subscribe_all(after=start, filter=by_prefix) as events:
        assert (await anext(events)).type == expected
    assert [event.type async for event in conn.read_all(start=start, filter=by_prefix)] == [expected]


async def test_an_older_server_selects_by_name_over_grpc():
    async with open_over_grpc("23.10") as (_, conn):
        await conn.append("order-1", NewEvent("Indexed"))
        named = [(await conn.append("$idx-ce-order-1", NewEvent("Named"))).position]
        assert await read(conn, ORDERS) == await follow(conn, ORDERS) == named
        await conn.create_persistent(ALL, "g", FROM_START, filter=ORDERS)
        async with conn.subscribe_persistent(ALL, "g") as events:
            assert (await anext(events)).type == "Named"


@pytest.mark.parametrize("method", ["create_persistent", "ensure_persistent"])
async def test_a_new_group_is_rejected_and_the_remedy_gets_the_events(method):
    async with (
        open_node(port=None, version="26.1", projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        await conn.append("order-1", NewEvent("Placed"))
        with pytest.raises(InvalidArgument, match=r"a stream such as \$ce-order"):
            await getattr(conn, method)(ALL, "g", filter=ORDERS)
        assert await conn.ensure_persistent(ALL, "g")
        await getattr(conn, method)("$ce-order", "g", FROM_START)
        async with conn.subscribe_persistent("$ce-order", "g") as events:
            assert (await anext(events)).type == "Placed"


async def test_an_existing_group_stops_neither_a_migration_nor_its_service(caplog):
    async with open_over_grpc("23.10") as (_, old), open_over_grpc() as (_, new):
        await old.append("order-1", NewEvent("Placed"))
        await old.create_persistent(ALL, "g", FROM_START, filter=ORDERS)
        with trio.fail_after(600):
            async with open_copier(old, new) as copier:
                assert await copier.cut_over() == []
        caplog.clear()
        assert not await new.ensure_persistent(ALL, "g", FROM_START, filter=ORDERS)
        assert ["gets no events" in text for text in caplog.messages] == [True]


async def test_a_copy_does_not_report_success_without_the_events():
    async with open_over_grpc() as (_, old), open_over_grpc() as (_, new):
        await old.append("order-1", NewEvent("Placed"))
        with pytest.raises(InvalidArgument, match="by their names"):
            async with open_copier(old, new, filter=ORDERS):
                pass
        async with open_copier(old, new, filter=Filter.by_stream("order-")) as copier:
            await copier.caught_up()
        assert await types_in(new, "order-1") == "Placed"
        with pytest.raises(InvalidArgument, match="by their names"):
            await find_differences(old, new, filter=ORDERS)
