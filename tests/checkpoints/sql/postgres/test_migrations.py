"""Work on the database while a listener runs: locks, timeouts and changed columns are not the fault of an event."""

import logging
from contextlib import suppress

import psycopg
import pytest
import trio

from tests.checkpoints.real_clock import node
from tests.support.helpers import new_events
from tests.support.listening import listen, running
from tests.support.read_models import PostgresModel, until
from trio_extreme import Handlers, ListenerState, NewEvent, Park, PostgresCheckpoints, Skip
from trio_extreme.checkpoints import DatabaseUnavailable

__all__ = ["node"]

pytestmark = pytest.mark.postgres
PARK = Park("parked")
TIME_OUT = "DO $$ BEGIN RAISE lock_not_available; END $$"


@pytest.fixture
def model(dsn):
    return PostgresModel(dsn)


@pytest.fixture(autouse=True)
def short_delay(monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.runners.runner.DATABASE_DELAY", 0.01)


async def parked(conn):
    return [event.number async for event in conn.read_stream("parked", missing_ok=True)]


def logged(caplog, level):
    return [record.getMessage() for record in caplog.records if record.levelno == level]


@pytest.mark.parametrize("setting", ["lock_timeout", "statement_timeout"])
@pytest.mark.parametrize("batch", [None, 10])
async def test_a_migration_is_waited_for_and_reported_when_it_lasts(conn, model, caplog, setting, batch):
    async def handle(event, db):
        await db.execute(f"SET LOCAL {setting} = 100")
        await model.insert(event, db)

    handlers = Handlers()
    handlers.otherwise(handle)
    listener = listen(conn, handlers, checkpoints=model.store(), on_error=PARK, batch=batch)
    async with running(listener):
        with psycopg.connect(model.dsn) as migration:
            migration.execute("ALTER TABLE seen ADD COLUMN note TEXT")
            written = await conn.append("people", new_events(3))
            await until(lambda: listener.status.state is ListenerState.OFFLINE, 0.002)
            assert isinstance(listener.status.last_error, DatabaseUnavailable)
            assert setting.replace("_", " ") in str(listener.status.last_error)
            await until(lambda: logged(caplog, logging.ERROR))
        await listener.reached(written)
    assert (model.rows(), await parked(conn), listener.status.errors) == ([0, 1, 2], [], 0)
    (warning,), (error,) = logged(caplog, logging.WARNING), logged(caplog, logging.ERROR)
    assert "waits for its database" in warning
    assert "is held up at <Event people/0 " in error


@pytest.mark.parametrize(
    "change", ["ADD COLUMN colour TEXT", "ALTER COLUMN key TYPE uuid USING key::uuid"], ids=["added", "retyped"]
)
async def test_only_bad_events_are_parked_when_a_table_changes_under_prepared_statements(conn, dsn, change):
    async def handle(event, db):
        key, many = f"{event.number:032x}", event.json()["many"]
        await db.fetchall("SELECT * FROM items WHERE key = %s", [key])
        await db.execute("INSERT INTO items (key, many, whole) VALUES (%s, %s, %s)", [key, many, event.data.decode()])

    def items(count, **other):
        return [NewEvent.json("Stocked", {"many": 1} | other) for _ in range(count)]

    store = PostgresCheckpoints(dsn, setup="CREATE TABLE IF NOT EXISTS items (key TEXT, many INTEGER, whole JSONB)")
    listener, model = listen(conn, handle, checkpoints=store, on_error=PARK), PostgresModel(dsn)
    async with running(listener):
        await listener.reached(await conn.append("people", [*items(1, text="\0"), *items(1, many="x"), *items(10)]))
        assert listener.status.errors == 2
        model.query(f"ALTER TABLE items {change}")
        await listener.reached(await conn.append("people", items(10)))
        assert isinstance(listener.status.last_error, DatabaseUnavailable)
    assert (model.query("SELECT count(*) FROM items"), await parked(conn)) == ([(20,)], [0, 1])


async def test_other_errors_that_pass_are_waited_for_and_mistakes_follow_on_error(conn, model):
    passing = ["snapshot_too_old", "fdw_unable_to_establish_connection", "query_canceled"]
    passing = [f"RAISE {name}" for name in [*passing, "internal_error USING MESSAGE = 'tuple concurrently updated'"]]
    mistakes = ["PERFORM FROM missing", "PERFORM missing()", "RAISE feature_not_supported", "RAISE internal_error"]

    async def handle(event, db):
        await model.insert(event, db)
        if event.number == 0 and passing:
            await db.execute(f"DO $$ BEGIN {passing.pop()}; END $$")
        elif event.number > 0:
            await db.execute(f"DO $$ BEGIN {mistakes[event.number - 1]}; END $$")

    listener = listen(conn, handle, checkpoints=model.store(), on_error=PARK)
    async with running(listener):
        await listener.reached(await conn.append("people", new_events(5)))
    assert (model.rows(), passing, await parked(conn)) == ([0], [], [1, 2, 3, 4])


async def swallow_it(db):
    with suppress(psycopg.Error):
        await db.execute(TIME_OUT)


async def swallow_it_and_continue(db):
    await swallow_it(db)
    await db.execute("SELECT 1")


async def raise_another(db):
    await swallow_it(db)
    raise KeyError


async def wrap_it_in_a_thread(db):
    def work(connection):
        try:
            connection.execute(TIME_OUT)
        except psycopg.Error as error:
            raise KeyError from error

    await db.run(work)


async def let_it_through_a_savepoint(db):
    def work(connection):
        with connection.transaction():
            connection.execute(TIME_OUT)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(db.run, work)


async def roll_back_to_a_savepoint(db):
    await db.execute("SAVEPOINT before")
    await swallow_it(db)
    await db.execute("ROLLBACK TO before")


async def roll_back_and_give_up(db):
    await db.execute("SAVEPOINT before")
    try:
        await db.execute(TIME_OUT)
    except psycopg.errors.LockNotAvailable as error:
        await db.execute("ROLLBACK TO before")  # noqa: ASYNC120 - nothing cancels it
        raise KeyError from error


@pytest.mark.parametrize(
    ("meet_a_timeout", "outcome"),
    [
        (swallow_it, "repeated"),
        (swallow_it_and_continue, "repeated"),
        (raise_another, "repeated"),
        (wrap_it_in_a_thread, "repeated"),
        (let_it_through_a_savepoint, "repeated"),
        (roll_back_to_a_savepoint, "handled"),
        (roll_back_and_give_up, "skipped"),
    ],
)
async def test_a_timeout_counts_unless_the_handler_deals_with_it_in_a_savepoint(conn, model, meet_a_timeout, outcome):
    async def handle(event, db):
        calls.append(event.number)
        await model.insert(event, db)
        if len(calls) == 1:
            await meet_a_timeout(db)

    calls = []
    listener = listen(conn, handle, checkpoints=model.store(), on_error=Skip())
    async with running(listener):
        await listener.reached(await conn.append("people", new_events(1)))
    assert (calls, model.rows()) == {"repeated": ([0, 0], [0]), "handled": ([0], [0]), "skipped": ([0], [])}[outcome]


async def test_a_batch_that_is_too_much_for_the_timeout_is_split(conn, model):
    async def handle(events, db):
        sizes.append(len(events))
        await model.insert(events, db)
        if len(events) > 1 and events[0].number == 0:
            await db.execute("SET LOCAL statement_timeout = 10")
            await db.execute("SELECT pg_sleep(100)")

    sizes, written = [], await conn.append("people", new_events(6))
    listener = listen(conn, handle, checkpoints=model.store(), batch=3)
    async with running(listener):
        await listener.reached(written)
    assert (sizes, model.rows()) == ([3, 3, 1, 1, 1, 3], list(range(6)))
