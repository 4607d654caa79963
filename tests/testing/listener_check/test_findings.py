"""Each disturbance finds a faulty handler, and a running listener reaches the very rows that the check has reported."""

import subprocess
import sys
from ast import literal_eval
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import count

import pytest
import trio

from tests.testing.listener_check.shop import ADD, SELECT, TABLE, TOTALS, access_to, add, factory, listen, orders
from trio_extreme import (
    Aggregates,
    DeadLetter,
    EventTypes,
    FileCheckpoints,
    MemoryCheckpoints,
    NewEvent,
    PostgresCheckpoints,
    Retry,
    SqliteCheckpoints,
)
from trio_extreme.testing import check_listener


@pytest.fixture
def store(tmp_path):
    return SqliteCheckpoints(tmp_path / "shop.db", setup=TABLE)


@pytest.fixture
def conn(event_store_connection):
    return event_store_connection


def rows_in(message, disturbance):
    assert f"skip=[{disturbance!r}]" in message
    return [literal_eval(line[4:]) for line in message.splitlines() if line.startswith("  + ")]


async def reported_rows(disturbance, make, events, **access):
    with pytest.raises(AssertionError) as failure:
        await check_listener(make, events, **TOTALS | access)
    return rows_in(str(failure.value), disturbance)


async def rows_of(store):
    async with store.begin("reader") as db:
        return await db.fetchall(SELECT)


async def test_a_restart_loses_a_variable(conn, store):
    def make(conn):
        numbers = count(1)

        async def handle(event, db):
            await db.execute("REPLACE INTO totals VALUES ('tea', ?)", [next(numbers)])

        return factory(handle, store)(conn)

    reported = await reported_rows("restart", make, orders(1, 2))
    await listen(conn, make, orders(1))
    await listen(conn, make, orders(2))
    assert reported == await rows_of(store) == [("tea", 1)]


async def test_a_batch_is_counted_as_one_event(conn, store):
    make = factory(add, store, batch=10)
    reported = await reported_rows("batch", make, orders(1, 2))
    await listen(conn, make, orders(1, 2))
    assert reported == await rows_of(store) == [("tea", 1)]


async def test_a_rollback_leaves_a_cache_ahead(conn, store):
    outages = []

    def make(conn):
        cache = {}

        async def handle(event, db):
            totals = dict(await db.fetchall(SELECT)) | cache
            cache["tea"] = totals.get("tea", 0) + 1
            await db.execute("REPLACE INTO totals VALUES ('tea', ?)", [cache["tea"]])
            if outages:
                raise outages.pop()

        return factory(handle, store, on_error=Retry(backoff=0))(conn)

    reported = await reported_rows("rollback", make, orders(1))
    outages.append(OSError())
    await listen(conn, make, orders(1))
    assert reported == await rows_of(store) == [("tea", 2)]


async def test_a_redelivery_is_counted_twice(conn, tmp_path):
    totals = [0]
    crashes = []

    async def handle(event):
        totals.append(totals[-1] + 1)
        if crashes:
            raise crashes.pop()

    make = factory(handle, FileCheckpoints(tmp_path / "shop.json"))
    reported = await reported_rows(
        "redelivery", make, orders(1), read=lambda: totals[-1], reset=lambda: totals.append(0)
    )
    crashes.append(MemoryError())
    with pytest.raises(MemoryError):
        await listen(conn, make, orders(1))
    await listen(conn, make, [])
    assert reported == totals[-1:] == [2]


async def test_an_erasure_overtakes_a_dead_letter(conn, store):
    events = [("order-1", NewEvent("Placed")), ("order-erasures", NewEvent("Erased"))]
    outages = []

    async def handle(event, db):
        if event.type == "Erased":
            await db.execute("DELETE FROM totals")
        elif outages:
            raise outages[0]
        else:
            await db.execute("INSERT INTO totals VALUES ('Ana', 1)")

    await check_listener(factory(handle, store), events, **TOTALS)
    make = factory(handle, store, on_error=DeadLetter())
    reported = await reported_rows("order", make, events)
    outages.append(OSError())
    await listen(conn, make, events)
    outages.clear()
    with trio.fail_after(60):
        while await make(conn).dead_letters():
            await listen(conn, make, [])
    assert reported == await rows_of(store) == [("Ana", 1)]


@pytest.mark.postgres
async def test_partitions_lose_an_update(conn, dsn):
    store = PostgresCheckpoints(dsn, setup=TABLE)
    has_read = {}

    async def handle(event, db):
        total = dict(await db.fetchall(SELECT)).get("tea", 0)
        has_read.get(event.stream, trio.Event()).set()
        for each in has_read.values():
            await each.wait()
        await db.execute(ADD.replace("totals.n + 1", "%s"), [total + 1])

    make = factory(handle, store, partitions=16)
    reported = await reported_rows("overlap", make, orders(1, 2))
    has_read.update({"order-1": trio.Event(), "order-2": trio.Event()})
    await listen(conn, make, orders(1, 2))
    assert reported == await rows_of(store) == [("tea", 1)]


@pytest.mark.slow
@pytest.mark.postgres
async def test_inserting_a_missing_row_does_not_lock_an_existing_one(conn, dsn):
    store = PostgresCheckpoints(dsn, setup=TABLE)
    has_read = {}

    async def handle(event, db):
        # Only the check's locks keep the first call from writing before the second begins.
        await trio.sleep(0.1 if event.stream == "order-2" else 0)
        await db.execute("INSERT INTO totals VALUES ('tea', 0) ON CONFLICT DO NOTHING")
        [(_, total)] = await db.fetchall(SELECT)
        has_read.get(event.stream, trio.Event()).set()
        for each in has_read.values():
            await each.wait()
        await db.execute("UPDATE totals SET n = %s", [total + 1])

    make = factory(handle, store, partitions=16)
    reported = await reported_rows("overlap", make, orders(1, 1, 2), skip=["restart", "rollback", "order"])
    await listen(conn, make, orders(1))
    has_read.update({"order-1": trio.Event(), "order-2": trio.Event()})
    await listen(conn, make, orders(1, 2))
    assert reported == await rows_of(store) == [("tea", 2)]


@dataclass
class Billed:
    order: str


@pytest.mark.parametrize("has_cause", [False, True])
@pytest.mark.parametrize("kind", [FileCheckpoints, SqliteCheckpoints])
async def test_a_workflow_without_a_table_needs_a_cause(conn, tmp_path, kind, has_cause):
    crashes = []

    def make(conn):
        bills = Aggregates(conn, EventTypes(Billed), initial=lambda: None, evolve=lambda state, event: None)

        async def bill(event, *db):
            arguments = {"cause": event, "purpose": "bill"} if has_cause else {}
            await bills.decide("bills", lambda _: [Billed(event.stream)], **arguments)
            if crashes:
                raise crashes.pop()

        return factory(bill, kind(tmp_path / "billing"))(conn)

    with nullcontext() if has_cause else pytest.raises(AssertionError, match="2 events instead of 1"):
        await check_listener(make, orders(1), read=lambda *db: None, reset=lambda *db: None)
    crashes.append(MemoryError())
    with pytest.raises(MemoryError):
        await listen(conn, make, orders(1))
    await listen(conn, make, [])
    assert len([each async for each in conn.read_stream("bills")]) == (1 if has_cause else 2)


async def test_concurrent_calls_lose_an_update(conn):
    totals = []

    async def handle(event):
        total = sum(totals)
        # The check needs a real clock, and the calls need time to overlap.
        await trio.sleep(0.05)
        totals[:] = [total + 1]

    make = factory(handle, MemoryCheckpoints(), concurrency=2)
    reported = await reported_rows("overlap", make, orders(1, 2), **access_to(totals))
    await listen(conn, make, orders(1, 2))
    assert reported == totals == [1]


WITH_CALLBACK = """
import os, sys
import django
from django.conf import settings
from django.db import connection, transaction
from trio_extreme import NewEvent, blocking
from trio_extreme.checkpoints.django import DjangoCheckpoints
from trio_extreme.testing.blocking import check_listener

step, url = sys.argv[1:]
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}})
django.setup()
connection.cursor().execute("CREATE TABLE IF NOT EXISTS orders (state TEXT)")

def bill():
    if step == "crash":
        os._exit(3)
    connection.cursor().execute("UPDATE orders SET state = 'billed'")

def handle(event, db):
    db.cursor().execute("INSERT INTO orders VALUES ('new')")
    if step == "remedy":
        bill()
    else:
        transaction.on_commit(bill)

def make(conn):
    return blocking.Listener(conn, "orders", handle, checkpoints=DjangoCheckpoints())

if step in ("check", "remedy"):
    check_listener(make, [("orders", NewEvent("Placed"))], read="SELECT * FROM orders", reset="DELETE FROM orders")
with blocking.open_connection(url) as conn, blocking.run_listeners(listener := make(conn)):
    if step in ("crash", "remedy"):
        conn.append("orders", NewEvent("Placed"))
    listener.catch_up()
print(connection.cursor().execute("SELECT * FROM orders").fetchall())
"""


@pytest.fixture
def run(event_store_server, tmp_path):
    def run_step(step, program=WITH_CALLBACK):
        command = [sys.executable, "-c", program, step, event_store_server.connection_string]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=90, check=False)

    return run_step


@pytest.mark.slow
def test_a_write_in_the_handler_replaces_a_callback(run):
    assert literal_eval(run("remedy").stdout) == [("billed",)]


@pytest.mark.slow
def test_a_crash_loses_a_callback(run):
    reported = rows_in(run("check").stderr, "crash")
    assert run("crash").returncode == 3
    assert reported == literal_eval(run("resume").stdout) == [("new",)]


WITH_SEPARATE_LISTENER = """
import os, sys
from pathlib import Path
import django
from django.conf import settings
from django.db import connection
from trio_extreme import FileCheckpoints, NewEvent, blocking
from trio_extreme.checkpoints.django import DjangoCheckpoints
from trio_extreme.testing.blocking import check_listener

step, url = sys.argv[1:]
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}})
django.setup()
connection.cursor().execute("CREATE TABLE IF NOT EXISTS orders (state TEXT)")

def store(event, db):
    db.cursor().execute("INSERT INTO orders VALUES ('new')")

def bill(event):
    if step == "crash before":
        os._exit(3)
    Path(f"{event.number}.bill").write_text("billed")
    if step == "crash after":
        os._exit(3)

def bills(*_):
    return {path.name: path.read_text() for path in Path().glob("*.bill")}

def remove_bills(*_):
    for name in bills():
        Path(name).unlink()

def make_model(conn):
    return blocking.Listener(conn, "orders", store, checkpoints=DjangoCheckpoints())

def make_billing(conn):
    return blocking.Listener(conn, "orders", bill, checkpoints=FileCheckpoints("billing.json"))

if step == "check":
    events = [("orders", NewEvent("Placed"))]
    check_listener(make_model, events, read="SELECT * FROM orders", reset="DELETE FROM orders")
    check_listener(make_billing, events, read=bills, reset=remove_bills)
    sys.exit()
with blocking.open_connection(url) as conn:
    if step != "resume":
        conn.append("orders", NewEvent("Placed"))
    for make in (make_model, make_billing):
        with blocking.run_listeners(listener := make(conn)):
            listener.catch_up()
print((connection.cursor().execute("SELECT * FROM orders").fetchall(), bills()))
"""


@pytest.mark.slow
def test_a_separate_listener_passes_the_check(run):
    result = run("check", WITH_SEPARATE_LISTENER)
    assert result.returncode == 0, result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("crash", ["crash before", "crash after"])
def test_a_crash_loses_no_effect_of_a_separate_listener(run, crash):
    assert run(crash, WITH_SEPARATE_LISTENER).returncode == 3
    assert literal_eval(run("resume", WITH_SEPARATE_LISTENER).stdout) == ([("new",)], {"0.bill": "billed"})
