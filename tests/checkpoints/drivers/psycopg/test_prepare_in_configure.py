"""A statement that `configure` prepares lasts as long as its connection, although psycopg likes to drop them all."""

from functools import partial

import psycopg
import pytest
from psycopg.sql import SQL

from tests.support.own_stores import SETUP, in_shops, shop
from tests.support.postgres import query
from trio_extreme import PostgresCheckpoints, Skip
from trio_extreme.testing import open_scratch_db

__all__ = ["shop"]

pytestmark = pytest.mark.postgres

PREPARE = "PREPARE see (int) AS INSERT INTO seen VALUES ($1)"
DROP = "DROP TABLE IF EXISTS missing"


def undo_savepoint(connection):
    with connection.transaction(force_rollback=True):
        connection.execute("SELECT 1", prepare=True)


def disturbed_handler(shop):
    """Return a handler that fails for event 10, and later does all else that makes psycopg drop statements."""
    disturbances = {
        10: lambda db: db.execute("SELECT 1 / 0"),
        20: lambda db: db.execute("SAVEPOINT here; ROLLBACK TO here"),
        30: lambda db: db.execute(DROP),
        40: lambda db: db.run(undo_savepoint),
        41: lambda db: db.executemany(DROP, [()]),
    }

    async def handle(event, db):
        await shop.face.do(db.execute(shop.note, ["frequent"]))
        if event.number in disturbances:
            await shop.face.do(disturbances[event.number](db))
        db.defer(SQL("EXECUTE see ({})").format(event.number))

    return handle


GOOD_EVENTS = [number for number in range(45) if number != 10]


@pytest.mark.parametrize("options", [{}, {"batch": 500}, {"partitions": 2}], ids=str)
@in_shops(stores=["postgres"])
async def test_it_survives_rollbacks_savepoints_and_drops(shop, options):
    store = shop.store(configure=PREPARE)
    await shop.handle_all(45, disturbed_handler(shop), store=store, on_error=Skip(), **options)
    assert shop.model.rows() == GOOD_EVENTS


@pytest.mark.parametrize("text", [f"DO $$ BEGIN EXECUTE '{PREPARE}'; END $$", f"{PREPARE}; {DROP}"], ids=["do", "drop"])
@in_shops(["trio"], ["postgres"])
async def test_other_kinds_of_configure_on_a_connection_that_prepares_everything(shop, text, monkeypatch):
    monkeypatch.setattr(psycopg, "connect", partial(psycopg.connect, prepare_threshold=0))
    await shop.handle_all(45, disturbed_handler(shop), store=shop.store(configure=text), on_error=Skip())
    assert shop.model.rows() == GOOD_EVENTS


@in_shops(["trio"], ["postgres"])
async def test_a_role_that_may_not_list_prepared_statements(shop, dsn):
    query(dsn, "CREATE ROLE blind; GRANT ALL ON SCHEMA public TO blind")
    query(dsn, "REVOKE SELECT ON pg_prepared_statements FROM PUBLIC")
    try:
        store = PostgresCheckpoints(f"{dsn}?options=-crole%3Dblind", setup=SETUP, configure=PREPARE)
        await shop.handle_all(45, disturbed_handler(shop), store=store, on_error=Skip())
        assert shop.model.rows() == GOOD_EVENTS
    finally:
        query(dsn, "GRANT SELECT ON pg_prepared_statements TO PUBLIC; DROP OWNED BY blind; DROP ROLE blind")


async def test_a_setup_that_creates_the_only_schema_can_run_twice(dsn):
    setup = f"CREATE SCHEMA IF NOT EXISTS own; {SETUP}"
    store = PostgresCheckpoints(f"{dsn}?options=-csearch_path%3Down", setup=setup, configure=PREPARE)
    async with store.hold("people"), store.transaction("people", None, "0@people") as db:
        db.defer("EXECUTE see (0)")
    assert query(dsn, "SELECT number FROM own.seen") == [(0,)]


async def test_it_survives_in_a_scratch_database(dsn):
    async with open_scratch_db(PostgresCheckpoints(dsn, setup=SETUP, configure=PREPARE)) as db:
        await db.run(undo_savepoint)
        assert await db.execute("EXECUTE see (0)") == 1


async def test_deferred_statements_are_still_prepared_and_do_not_outlive_their_table(dsn):
    store = PostgresCheckpoints(dsn, setup=SETUP, configure=PREPARE)
    async with store.hold("people"), store.transaction("people", None, "0@people") as db:
        for kind in ("text", "int"):
            await db.execute(f"DROP TABLE notes; CREATE TABLE notes (note {kind})")
            for _ in range(300):
                db.defer("INSERT INTO notes VALUES (%s)", ["1"])
            assert await db.execute("SELECT FROM pg_prepared_statements WHERE statement ~ '^INSERT INTO notes'") == 1
        assert await db.fetchall("SELECT sum(note) FROM notes") == [(300,)]
        assert await db.execute("EXECUTE see (0)") == 1


@in_shops(stores=["postgres"])
async def test_a_handler_can_prepare_and_drop_after_the_login_and_after_a_rollback(shop):
    async def handle(event, db):
        if event.number in (0, 11):
            await shop.face.do(db.execute(PREPARE))
        if event.number in (0, 5, 11):
            await shop.face.do(db.execute(DROP))
        await shop.face.do(db.execute(SQL("EXECUTE see ({})").format(event.number)))
        if event.number == 10:
            raise ValueError("a bad event")

    await shop.handle_all(45, handle, on_error=Skip())
    assert shop.model.rows() == GOOD_EVENTS
