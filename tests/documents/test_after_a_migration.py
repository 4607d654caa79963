"""Follows migration.md and restore.md where two procedures meet."""

import re
import shlex
from dataclasses import dataclass
from functools import partial

import pytest
import trio

from tests.cli.shell import PROGRAM
from tests.support.copying import scavenge
from tests.support.pages import read_page
from tests.support.postgres import dsn, find_programs, postgres, query
from tests.support.read_models import SqliteModel
from trio_extreme import (
    ALL,
    ANY,
    START,
    Aggregates,
    CheckpointError,
    EventTypes,
    Filter,
    Listener,
    NewEvent,
    PostgresCheckpoints,
    ReadModelVersion,
    SqliteCheckpoints,
    open_admin,
    open_connection,
    open_copier,
    run_listeners,
)
from trio_extreme.copying import move_checkpoints
from trio_extreme.embedded import open_node

__all__ = ["dsn", "postgres"]

pytestmark = pytest.mark.slow

TIMEOUT = 30
ORDERS = "$ce-order"
SETUP = "CREATE TABLE IF NOT EXISTS {} (n INTEGER)"


class Shop:
    """A server with a connection."""

    def __init__(self, node, conn):
        self.node = node
        self.conn = conn

    async def order(self, *numbers, stream=None):
        for number in numbers:
            await self.conn.append(stream or f"order-{number}", NewEvent.json("Placed", {"n": number}))
        await self.node.wait_for_projections()

    def listener(self, store, table="sales", stream=ORDERS, **options):
        async def insert(event, db):
            if event.type == "Placed":
                db.defer(f"INSERT INTO {table} VALUES ({event.json()['n']})")  # noqa: S608 - our values

        return Listener(self.conn, stream, insert, checkpoints=store, name=table, **options)

    async def cut_over_to(self, target):
        async with open_copier(self.conn, target.conn) as copier:
            await copier.cut_over()
        await target.node.wait_for_projections()


@pytest.fixture
async def new():
    async with open_node(version="23.10", projections=True) as node, open_connection(node.settings) as conn:
        yield Shop(node, conn)


@pytest.fixture
async def old():
    """A server that has lost three orders, so that a copy has other numbers in `$ce-order`."""
    async with open_node(version="23.10", projections=True) as node, open_connection(node.settings) as conn:
        shop = Shop(node, conn)
        await shop.order(0, 0, 0)
        await conn.delete_stream("order-0", expected=ANY, hard=True)
        await scavenge(conn)
        yield shop


@pytest.fixture
def path(tmp_path):
    return tmp_path / "shop.db"


@pytest.fixture
def store(path):
    return SqliteCheckpoints(path, setup=SETUP.format("sales"))


def rows(database, table="sales"):
    execute = partial(query, database) if isinstance(database, str) else SqliteModel(database).query
    return [number for (number,) in execute(f"SELECT n FROM {table} ORDER BY n")]  # noqa: S608 - our names


async def catch_up(*listeners):
    with trio.fail_after(TIMEOUT):
        async with run_listeners(*listeners):
            for listener in listeners:
                await listener.catch_up()


async def clear(db):
    db.defer("DELETE FROM sales")


async def run_command(*arguments):
    return (await trio.run_process([*PROGRAM, *arguments], capture_stdout=True)).stdout


# --- migrations


@pytest.mark.parametrize("history", ["ran on both", "idle on the new server", "first ran on the new server"])
async def test_a_listener_is_translated_back_in_a_rollback(old, new, store, path, history):
    await old.order(1, 2)
    await old.cut_over_to(new)
    if history != "first ran on the new server":
        await catch_up(old.listener(store))
        await move_checkpoints(old.conn, new.conn, store, ["sales"])
    await new.order(3, 4)
    if history != "idle on the new server":
        await catch_up(new.listener(store))
    await new.cut_over_to(old)
    await move_checkpoints(new.conn, old.conn, store, ["sales"])
    await old.order(5)
    await catch_up(old.listener(store))
    assert rows(path) == [1, 2, 3, 4, 5]


async def test_so_is_a_rejected_listener_that_was_rebuilt_on_the_new_server(old, new, store, path):
    await old.order(1)
    await old.cut_over_to(new)
    await old.order(2)
    await catch_up(old.listener(store))
    with pytest.raises(CheckpointError):
        await move_checkpoints(old.conn, new.conn, store, ["sales"])
    await old.cut_over_to(new)
    await new.order(3, 4)
    await new.listener(store).rebuild(clear)
    await catch_up(new.listener(store))
    await new.cut_over_to(old)
    await move_checkpoints(new.conn, old.conn, store, ["sales"])
    await catch_up(old.listener(store))
    assert rows(path) == [1, 2, 3, 4]


@pytest.mark.parametrize("stream", [ORDERS, ALL])
async def test_a_rebuild_begins_at_the_same_event_on_the_new_server(old, new, store, path, stream):
    async def listener_from_order_2(shop):
        if stream == ALL:
            (start,) = [event.position async for event in shop.conn.read_all(filter=Filter.by_stream("order-2"))]
        else:
            links = shop.conn.read_stream(ORDERS, resolve_links=False)
            (start,) = [link.number async for link in links if link.data == b"0@order-2"]
        return shop.listener(store, stream=stream, start=start)

    await old.order(1, 2, 3)
    await catch_up(await listener_from_order_2(old))
    await old.cut_over_to(new)
    await move_checkpoints(old.conn, new.conn, store, ["sales"])
    listener = await listener_from_order_2(new)
    await listener.rebuild(clear)
    await catch_up(listener)
    assert rows(path) == [2, 3]


async def test_a_listener_on_emitted_events_starts_over(old, new, store, path):
    async def emit_invoices(shop):
        async with open_admin(shop.node.settings) as admin:
            source = "fromStream('orders').when({Placed: (_, event) => { emit('invoices', 'Placed', event.body) }})"
            await admin.ensure_projection("invoices", source, emit=True, watch=0)
        await shop.node.wait_for_projections()

    await old.order(1, 2, stream="orders")
    await emit_invoices(old)
    await catch_up(old.listener(store, stream="invoices"))
    await old.cut_over_to(new)
    await emit_invoices(new)
    with pytest.raises(CheckpointError, match="emptying its read model and removing its checkpoint"):
        await move_checkpoints(old.conn, new.conn, store, ["sales"])
    SqliteModel(path).query("DELETE FROM sales")
    await run_command("listeners", "--sqlite", path, "remove", "sales", "--yes")
    await catch_up(new.listener(store, stream="invoices"))
    assert rows(path) == [1, 2]


# --- restores of the events


@pytest.fixture
def backup(tmp_path):
    return tmp_path / "backup.jsonl"


async def back_up(shop, backup):
    backup.write_bytes(await run_command("export", ALL, "--url", shop.node.connection_string))


async def restore(shop, backup):
    await run_command("import", "--restore", backup, "--url", shop.node.connection_string)


async def test_a_restored_group_keeps_its_waiting_events(old, new, backup):
    await old.order(1, stream="orders")
    await old.conn.ensure_persistent("orders", "mail", update=True)
    await old.order(2, stream="orders")
    await back_up(old, backup)
    await restore(new, backup)
    await back_up(new, backup)
    async with open_node(version="26.1") as node, open_connection(node.settings) as conn:
        await restore(Shop(node, conn), backup)
        for each in (new.conn, conn):
            await each.ensure_persistent("orders", "mail", update=True)
            with trio.fail_after(TIMEOUT):
                async with each.subscribe_persistent("orders", "mail") as events:
                    assert (await anext(events)).json() == {"n": 2}


@dataclass
class Charged:
    order: int


def charging(conn):
    payments = Aggregates(conn, EventTypes(Charged), initial=lambda: None, evolve=lambda state, _: state)

    async def charge(event, _db):
        await payments.decide("payments", lambda _: [Charged(event.json()["n"])], cause=event, purpose="price")

    return charge


@pytest.mark.parametrize("is_ahead", [False, True])
async def test_a_workflow_charges_each_restored_order_once(old, new, store, path, backup, *, is_ahead):
    def workflow(shop):
        return Listener(shop.conn, "orders", charging(shop.conn), checkpoints=store, name="charges")

    await old.order(1, stream="orders")
    await catch_up(workflow(old))
    await old.order(2, stream="orders")
    await back_up(old, backup)
    if is_ahead:
        await old.order(99, stream="orders")
    await catch_up(workflow(old))
    await restore(new, backup)
    options = ["--partial"] if is_ahead else []
    await run_command("translate", backup, new.node.connection_string, *options, "--sqlite", path, "charges")
    listener = workflow(new)
    with trio.fail_after(TIMEOUT):
        async with run_listeners(listener):
            await listener.patch(charging(new.conn), first=0)
            await new.order(3, stream="orders")
            await listener.catch_up()
    assert [event.json()["order"] async for event in new.conn.read_stream("payments")] == [1, 2, 3]


# --- restores of a read model


@pytest.fixture
def run_tool(dsn, tmp_path):
    """A function that runs `pg_dump` or `pg_restore` with one file, and returns the exit code."""

    async def run(program, *options):
        dump = ["-Fc", "-f", "dump"] if program == "pg_dump" else ["dump"]
        command = [find_programs() / program, *options, "-d", dsn, *dump]
        return (await trio.run_process(command, cwd=tmp_path, check=False)).returncode

    return run


def in_postgres(shop, dsn, table="sales", **options):
    return shop.listener(PostgresCheckpoints(dsn, setup=SETUP.format(table), **options), table)


@pytest.mark.postgres
async def test_a_view_stops_the_restore_of_a_version_instead_of_doubling_its_rows(new, dsn, run_tool):
    (command,) = re.findall(r"`(pg_restore [^`]*--schema) \w+`", read_page("restores"))
    restore_version = partial(run_tool, *shlex.split(command), "reports_v1")
    listener = partial(in_postgres, new, dsn, version=ReadModelVersion("reports", "1"))
    await new.order(1)
    await catch_up(listener())
    query(dsn, "CREATE SCHEMA bi; CREATE VIEW bi.sales AS SELECT n FROM reports_v1.sales")
    assert await run_tool("pg_dump") == 0
    await new.order(2)
    await catch_up(listener())
    assert await restore_version() == 1
    await catch_up(listener())
    assert rows(dsn, "reports_v1.sales") == [1, 2]

    query(dsn, "DROP TABLE reports_v1.sales CASCADE")
    assert await restore_version() == 0
    assert rows(dsn, "reports_v1.sales") == [1]
    await catch_up(listener())
    assert rows(dsn, "reports_v1.sales") == [1, 2]


@pytest.mark.postgres
async def test_a_running_listener_continues_after_the_restore_of_its_version(new, dsn, run_tool):
    (command,) = re.findall(r"`(pg_restore [^`]*--schema) \w+`", read_page("restores"))
    listener = in_postgres(new, dsn, version=ReadModelVersion("reports", "1"))
    with trio.fail_after(TIMEOUT):
        async with run_listeners(listener):
            await new.order(1)
            await listener.catch_up()
            assert await run_tool("pg_dump") == 0
            await new.order(2)
            await listener.catch_up()
            assert await run_tool(*shlex.split(command), "reports_v1") == 0
            await new.order(3)
            await listener.catch_up()
    assert rows(dsn, "reports_v1.sales") == [1, 2, 3]


@pytest.mark.postgres
async def test_a_neighbour_is_restored_too_and_a_newer_read_model_is_rebuilt(new, dsn, run_tool):
    tables = ["stock", "neighbour", "sales"]
    await new.order(1)
    await catch_up(*(in_postgres(new, dsn, table) for table in tables[:2]))
    assert await run_tool("pg_dump") == 0
    await new.order(2)
    await catch_up(*(in_postgres(new, dsn, table) for table in tables))
    assert await run_tool("pg_restore", "--clean") == 0
    await new.listener(PostgresCheckpoints(dsn, setup=SETUP.format("sales")), "sales", start=START).rebuild(clear)
    await catch_up(*(in_postgres(new, dsn, table) for table in tables))
    assert [rows(dsn, table) for table in tables] == [[1, 2]] * 3


@pytest.mark.postgres
async def test_a_dump_from_before_a_migration_is_translated(old, new, dsn, run_tool):
    translate = partial(move_checkpoints, old.conn, new.conn, PostgresCheckpoints(dsn), ["sales"])
    await old.order(1)
    await catch_up(in_postgres(old, dsn))
    assert await run_tool("pg_dump") == 0
    await old.cut_over_to(new)
    await translate()
    await new.order(2, 3, 4, 5, 6)
    await catch_up(in_postgres(new, dsn))
    assert await run_tool("pg_restore", "--clean") == 0
    await translate()
    await catch_up(in_postgres(new, dsn))
    assert rows(dsn) == [1, 2, 3, 4, 5, 6]
