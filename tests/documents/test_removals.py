"""Renaming and retiring as renaming.md says, with two replicas."""

import shlex
from contextlib import asynccontextmanager

import pytest
import trio

from tests.cli.shell import PROGRAM
from tests.support.helpers import new_events
from tests.support.postgres import dsn, postgres, query
from tests.support.versioned_service import block_with, edited, run_command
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


@pytest.fixture(params=[None, pytest.param(3, marks=pytest.mark.long)], ids=["plain", "partitions"])
async def shop(event_store_connection, dsn, request):
    return Shop(event_store_connection, dsn, request.param)


async def run_page_command(word, dsn, *changes):
    line = edited(block_with(word, "sh", "renaming"), ("postgresql://shop@db/shop", dsn), *changes)
    return (await trio.run_process([*PROGRAM, *shlex.split(line)[1:], "--yes"], check=False)).returncode


async def test_a_rename_and_its_rollback_apply_each_event_once(shop, dsn):
    await shop.run_once()
    assert await run_page_command("rename", dsn) == 0
    await shop.run_once(name="revenue")
    assert await run_page_command("rename", dsn, ("sales revenue", "revenue sales")) == 0
    await shop.run_once()


async def test_a_move_to_another_schema_and_its_rollback_apply_each_event_once(shop, dsn):
    async def move(source, target):
        names = ("reports_v1", source), ("mailer public", f"sales {target}")
        assert await run_page_command(" move ", dsn, *names) == 0
        query(dsn, f"ALTER TABLE {source}.sales SET SCHEMA {target}")

    await shop.run_once("blue")
    await move("blue", "public")
    await shop.run_once()
    await move("public", "blue")
    await shop.run_once("blue")


async def test_a_retired_listener_that_returns_applies_each_event_once(shop, dsn):
    async with shop.replicas():
        assert await run_command("remove", dsn, "--yes", page="renaming") == 1
    assert await run_command("remove", dsn, "--yes", page="renaming") == 0
    query(dsn, "DROP TABLE sales")
    await shop.run_once()
