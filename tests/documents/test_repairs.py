"""What docs/operations/in-place-changes.md says about repairing a read model, and about what does not repair it."""

import re

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.listening import listen, running
from tests.support.page_examples import recipe
from tests.support.pages import read_page
from tests.support.postgres import dsn, postgres, query
from tests.support.two_replicas import service
from trio_extreme import ALL, START, Filter, Handlers, Listener, NewEvent, PostgresCheckpoints

__all__ = ["dsn", "postgres", "service"]

pytestmark = [pytest.mark.slow, pytest.mark.versions("26.1")]

SETUP = "CREATE TABLE IF NOT EXISTS items (stream TEXT, number INTEGER)"
ITEMS = "SELECT * FROM items ORDER BY stream, number"


async def add_item(event, db):
    await db.execute(f"INSERT INTO items VALUES ('{event.stream}', {event.number})")  # noqa: S608 - our own


async def write_and_handle(conn, store, *streams):
    for stream in streams:
        await conn.append(stream, new_events(2))
    listener = Listener(conn, ALL, add_item, filter=Filter.by_stream("order-"), checkpoints=store, name="items")
    async with running(listener):
        await listener.reached(await conn.head())


@pytest.mark.parametrize("history", ["complete", "truncated", "before the start"])
async def test_the_recipe_repairs_one_stream_and_no_other(conn, service, history):
    await conn.append("order-7", new_events(1))
    start = {"start": await conn.head()} if history == "before the start" else {}
    service.query(SETUP)
    async with service.deployed(add_item, name="items", filter=Filter.by_stream("order-"), **start) as listener:
        await conn.append("order-7", new_events(2))
        await listener.reached(await conn.append("order-70", new_events(1)))
        if history == "truncated":
            await conn.update_metadata("order-7", truncate_before=1)
            await conn.scavenge()
            await trio.sleep(60)
            assert [event.number async for event in conn.read_all(filter=Filter.by_stream("order-"))] == [1, 2, 0]
        service.query("UPDATE items SET number = 9 WHERE number = 2 OR stream = 'order-70'")
        await recipe("repair_order_7", conn=conn)(service.store(), add_item, **start)
        await listener.reached(await conn.append("order-7", new_events(1)))
    assert service.query(ITEMS) == [*[("order-7", number) for number in range(1 if start else 0, 4)], ("order-70", 9)]


@pytest.mark.parametrize(
    ("row", "price", "start", "expected"),
    [(0, "7", 0, [7, 7, 7]), (1, "cents FROM prices", 0, [100, 200, 300]), (2, "7", 4, [7])],
    ids=["alone", "join", "start"],
)
async def test_each_call_of_refill_restores_the_rows(conn, service, row, *, price, start, expected):
    prices = Handlers()
    daily = Handlers()

    @prices.on("Priced")
    async def note_price(event, db):
        db.defer("REPLACE INTO prices VALUES ('tea', ?)", [event.json()])

    @daily.on("Sold")
    async def note_sale(event, db):
        db.defer(f"INSERT INTO daily SELECT {price}")

    service.query("CREATE TABLE prices (item PRIMARY KEY, cents)")
    service.query("CREATE TABLE daily (cents)")
    for cents in (100, 200, 300):
        await conn.append("tea", [NewEvent.json("Priced", cents), NewEvent("Sold")])
    call = re.findall(r"`await (refill\(.+)`", read_page("in-place-changes"))[row]
    async with service.deployed(Handlers.all(prices, daily), "tea", start=start) as listener:
        await listener.reached(5)
        service.query("UPDATE daily SET cents = 0")
        names = {"listener": listener, "prices": prices, "daily": daily, "Handlers": Handlers}
        await eval(call, names | {"refill": recipe("refill")})  # noqa: S307 - our own guide
    assert [cents for (cents,) in service.query("SELECT * FROM daily")] == expected


async def test_a_model_joins_a_shared_listener_and_is_refilled_again_after_a_rollback(service):
    items = Handlers()
    items.otherwise(add_item)
    combined = Handlers.all(service.handlers, items)
    service.query(SETUP)
    await service.work()
    await service.work(items, name="items", start=START)
    # The release without the model is first a step of the move, and then a rollback.
    for _ in range(2):
        await service.work()
        await service.work(combined)
        assert len(service.query(ITEMS)) < len(service.query("SELECT * FROM booked"))
        async with service.deployed(combined) as listener:
            await recipe("refill")(listener, items, ["items"])
        await service.check(combined)
        assert service.query(ITEMS) == service.query("SELECT stream, number FROM booked ORDER BY 1, 2")


async def test_a_rebuild_is_correct_only_when_the_old_replicas_have_stopped(service):
    async def with_the_bug(event, db):
        db.defer("INSERT INTO booked VALUES (0, ?, -1)", [event.stream])

    await service.work(with_the_bug)
    for release in (with_the_bug, service.book):
        async with service.deployed(release):
            script = service.listener()
            await script.rebuild(service.clear)
            await service.catch_up(script)
        assert (service.booked() == service.written) == (release is not with_the_bug)


@pytest.mark.postgres
async def test_a_dropped_table_comes_back_empty(event_store_connection, dsn):
    await write_and_handle(event_store_connection, PostgresCheckpoints(dsn, setup=SETUP), "order-1")
    query(dsn, "DROP TABLE items")
    await write_and_handle(event_store_connection, PostgresCheckpoints(dsn, setup=SETUP), "order-2")
    assert query(dsn, ITEMS) == [("order-2", 0), ("order-2", 1)]


@pytest.mark.postgres
async def test_a_column_is_added_under_a_running_listener_and_backfilled_by_the_active_replica(
    event_store_connection, dsn
):
    async def insert(event, db):
        await db.execute("INSERT INTO orders (number) VALUES (%s)", [event.number])

    async def fill(event, db):
        await db.execute("UPDATE orders SET twice = %s WHERE number = %s", [2 * event.number, event.number])

    conn = event_store_connection
    setup = "CREATE TABLE IF NOT EXISTS orders (number INTEGER)"
    active, standby = (
        listen(conn, insert, checkpoints=PostgresCheckpoints(dsn, setup=setup), standby=True) for _ in range(2)
    )
    async with running(active):
        await active.reached(await conn.append("people", new_events(2)))
        query(dsn, "ALTER TABLE orders ADD COLUMN twice INTEGER")
        await active.reached(await conn.append("people", new_events(1)))
        async with running(standby):
            with pytest.raises(trio.BusyResourceError):
                await standby.patch(fill)
            await active.patch(fill)
    assert query(dsn, "SELECT * FROM orders ORDER BY number") == [(0, 0), (1, 2), (2, 4)]
