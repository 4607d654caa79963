"""What docs/reference/in-place-changes.md says about repairing a read model, and about what does not repair it."""

import pytest

from tests.checkpoints.models import SqliteModel, blocks_of
from tests.support.helpers import new_events
from tests.support.listening import running
from tests.support.postgres import dsn, postgres, query
from trio_extreme import ALL, Filter, Listener, PostgresCheckpoints, SqliteCheckpoints

__all__ = ["dsn", "postgres"]

pytestmark = pytest.mark.slow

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


async def test_the_recipe_repairs_one_stream_and_no_other(event_store_connection, tmp_path):
    (source,) = [code for code in blocks_of("in-place-changes", "python") if "repair_order_7" in code]
    names = {"conn": event_store_connection}
    exec(source, names)  # noqa: S102 - our own guide
    model = SqliteModel(tmp_path / "items.db")
    store = SqliteCheckpoints(model.path, setup=SETUP)
    await write_and_handle(event_store_connection, store, "order-7", "order-70")
    model.query("UPDATE items SET number = 9")
    await names["repair_order_7"](store, add_item)
    assert model.query(ITEMS) == [("order-7", 0), ("order-7", 1), ("order-70", 9), ("order-70", 9)]


@pytest.mark.postgres
async def test_a_dropped_table_comes_back_empty_and_another_schema_starts_again(event_store_connection, dsn):
    await write_and_handle(event_store_connection, PostgresCheckpoints(dsn, setup=SETUP), "order-1")
    query(dsn, "DROP TABLE items")
    await write_and_handle(event_store_connection, PostgresCheckpoints(dsn, setup=SETUP), "order-2")
    assert query(dsn, ITEMS) == [("order-2", 0), ("order-2", 1)]
    await write_and_handle(event_store_connection, PostgresCheckpoints(dsn, setup=SETUP, schema="other"))
    assert query(dsn, "SELECT count(*) FROM other.items") == [(4,)]
