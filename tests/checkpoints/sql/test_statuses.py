"""`run_listeners` publishes the status through each driver, on one connection, and without running `setup`."""

import asyncio
from functools import partial

import pytest
import trio

from tests.support.bridge_apis import AIO, until, wait_until, write
from tests.support.driver_fixtures import settings
from tests.support.drivers import each_driver, handlers_of, inserting
from tests.support.postgres import PASSWORD, query
from tests.support.read_models import SETUP, blocks_of
from trio_extreme import PostgresCheckpoints, blocking
from trio_extreme.checkpoints.sql.statuses import CREATE, STATUSES
from trio_extreme.listeners.service.overview import load_overview

__all__ = ["settings"]

pytestmark = pytest.mark.postgres

SESSIONS = "SELECT 1 FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"


def states(dsn, **options):
    return [view.state for view in trio.run(load_overview, PostgresCheckpoints(dsn, **options)).partitions]


def has_published(dsn, schema="public"):
    exists = query(dsn, f"SELECT to_regclass('{schema}.{STATUSES}')") != [(None,)]
    return exists and bool(query(dsn, f"SELECT 1 FROM {schema}.{STATUSES}"))  # noqa: S608 - constants


@each_driver()
def test_each_driver_publishes_three_listeners_on_one_connection(driver, settings, dsn, caplog):
    async def main():
        async with face.block(face.module.open_connection(settings)) as conn:
            make = partial(face.module.Listener, conn, "people", handlers_of(driver, inserting(driver)))
            listeners = [make(checkpoints=store, name=name) for name in "abc"]
            async with face.block(face.module.run_listeners(*listeners)) as running:
                await face.do(running.settle())
                await until(face, lambda: has_published(dsn) and len(query(dsn, SESSIONS)) == 4)
        assert query(dsn, f"SELECT 1 FROM {STATUSES}") == []  # noqa: S608 - a constant

    face, store = driver.face, driver.store(dsn)
    query(dsn, SETUP)
    write(settings, 2)
    if face is AIO:
        asyncio.run(main())
    else:
        with pytest.raises(StopIteration):
            main().send(None)
    assert (len(query(dsn, "SELECT 1 FROM seen")), caplog.records) == (6, [])


def test_publishing_does_not_run_setup(settings, dsn):
    store = PostgresCheckpoints(dsn, setup=f"{SETUP}; INSERT INTO seen VALUES (0)")  # noqa: S608 - a constant
    with blocking.open_connection(settings) as conn:
        listener = blocking.Listener(conn, "people", lambda event, db: None, checkpoints=store)
        with blocking.run_listeners(listener):
            wait_until(lambda: has_published(dsn))
    assert query(dsn, "SELECT 1 FROM seen") == [(1,)]


def test_a_role_that_owns_nothing_needs_only_what_the_manual_grants(settings, dsn, caplog, monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.service.publishing.INTERVAL", 0.1)
    (manual,) = [block for block in blocks_of("stored-formats", "sql") if STATUSES in block]
    assert CREATE.format(table=f"people.{STATUSES}").replace("IF NOT EXISTS ", "") in manual
    query(
        dsn,
        f"DROP SCHEMA IF EXISTS people CASCADE; DROP ROLE IF EXISTS shop; CREATE ROLE shop LOGIN PASSWORD '{PASSWORD}'",
    )
    query(dsn, next(block for block in blocks_of("postgres", "sql") if "GRANT" in block))
    store = PostgresCheckpoints(f"{dsn}?user=shop", schema="people")
    try:
        with blocking.open_connection(settings) as conn:
            listener = blocking.Listener(conn, "people", lambda event, db: None, checkpoints=store)
            with blocking.run_listeners(listener) as running:
                wait_until(lambda: "permission denied" in caplog.text)
                assert running.is_ready
                query(dsn, manual)
                wait_until(lambda: states(f"{dsn}?options=-csearch_path%3Dpeople") == ["live"])
    finally:
        query(dsn, "DROP SCHEMA people CASCADE; DROP OWNED BY shop; DROP ROLE shop")
