"""Renaming and retiring as in-place-changes.md says, and dropping with the SQL of 0.9.0, with two replicas."""

from contextlib import asynccontextmanager

import psycopg
import pytest
import trio

from tests.documents.versioned import block_with, edited, run_command, sql_to_drop
from tests.support.helpers import new_events
from tests.support.listening import running
from tests.support.postgres import dsn, postgres, query
from trio_extreme import ALL, DeadLetter, Filter, Listener, PostgresCheckpoints, run_listeners

__all__ = ["dsn", "postgres"]

pytestmark = pytest.mark.postgres


class Shop:
    """A service whose table has a row for each event."""

    def __init__(self, conn, dsn, partitions):
        self._conn = conn
        self._dsn = dsn
        self._options = {"filter": Filter.by_stream("orders-"), "standby": True, "partitions": partitions}
        self._events = []

    def listener(self, schema, name="sales"):
        async def insert(event, db):
            db.defer("INSERT INTO sales VALUES (%s, %s)", [event.stream, event.number])

        setup = "CREATE TABLE IF NOT EXISTS sales (stream TEXT, number INTEGER)"
        store = PostgresCheckpoints(self._dsn, schema=schema, setup=setup)
        return Listener(self._conn, ALL, insert, checkpoints=store, name=name, on_error=DeadLetter(), **self._options)

    @asynccontextmanager
    async def replicas(self, schema="public", name="sales"):
        """Append events, run two replicas during the block, and check their table before and after it."""
        for stream in ["orders-ana", "orders-ben", "orders-eva"]:
            self._events.append((stream, (await self._conn.append(stream, new_events(1))).last))
        first = self.listener(schema, name)
        async with run_listeners(first):
            await first.catch_up()
            async with run_listeners(self.listener(schema, name)):
                self.check(schema)
                yield
        self.check(schema)

    async def run_once(self, schema="public", name="sales"):
        async with self.replicas(schema, name):
            pass

    def check(self, schema):
        assert sorted(query(self._dsn, f"TABLE {schema}.sales")) == sorted(self._events)

    async def drop(self, schema):
        await trio.to_thread.run_sync(query, self._dsn, sql_to_drop(schema))

    async def assert_drop_is_refused(self, schema):
        with pytest.raises(psycopg.errors.RaiseException, match=f"a replica still runs {schema}"):
            await self.drop(schema)


@pytest.fixture(params=[None, pytest.param(3, marks=pytest.mark.long)], ids=["plain", "partitions"])
async def shop(event_store_connection, dsn, request):
    return Shop(event_store_connection, dsn, request.param)


async def test_only_an_idle_version_is_dropped_and_a_rollback_builds_it_again(shop, dsn):
    await shop.run_once("reports_v1")
    async with shop.replicas("reports_v1"):
        await shop.assert_drop_is_refused("reports_v1")
    async with shop.replicas("reports_v2"):
        await shop.drop("reports_v1")
        assert query(dsn, "SELECT to_regnamespace('reports_v1')") == [(None,)]
    await shop.run_once("reports_v1")


async def test_either_a_lock_or_a_current_status_prevents_a_drop(shop, dsn):
    await shop.run_once("reports_v1")
    async with running(shop.listener("reports_v1")):
        assert query(dsn, "TABLE reports_v1.trio_extreme_replicas") == []
        await shop.assert_drop_is_refused("reports_v1")
    query(dsn, "INSERT INTO reports_v1.trio_extreme_replicas VALUES ('standby', extract(epoch FROM now()), '{}')")
    await shop.assert_drop_is_refused("reports_v1")
    query(dsn, "UPDATE reports_v1.trio_extreme_replicas SET updated = updated - 30")
    await shop.drop("reports_v1")


async def test_a_misspelled_version_drops_nothing(shop):
    await shop.run_once()
    with pytest.raises(psycopg.errors.UndefinedTable):
        await shop.drop("reprots_v1")
    shop.check("public")


async def test_a_rename_and_its_rollback_apply_each_event_once(shop, dsn):
    rename = block_with("revenue", "sql", "in-place-changes")
    await shop.run_once()
    query(dsn, rename)
    await shop.run_once(name="revenue")
    query(dsn, edited(rename, ("sales", "<old>"), ("revenue", "sales"), ("<old>", "revenue")))
    await shop.run_once()


async def test_a_retired_listener_that_returns_applies_each_event_once(shop, dsn):
    async with shop.replicas():
        assert await run_command("remove", dsn, "--yes", page="in-place-changes") == 1
    assert await run_command("remove", dsn, "--yes", page="in-place-changes") == 0
    query(dsn, "DROP TABLE sales")
    await shop.run_once()
