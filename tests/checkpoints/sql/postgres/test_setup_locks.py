"""A `setup` that waits for a lock lets the other queries of its table run."""

# ruff: noqa: S608 - the statements are our own

import time
from functools import partial
from types import SimpleNamespace

import psycopg
import pytest
import trio

from tests.checkpoints.real_clock import node
from tests.support.database_setups import connecting
from tests.support.helpers import ignore
from tests.support.listening import listen, running
from tests.support.postgres import query
from tests.support.read_models import SETUP, until
from trio_extreme import PostgresCheckpoints
from trio_extreme.checkpoints import DatabaseUnavailable
from trio_extreme.checkpoints.sql.postgres.setup_retries import _Retries

__all__ = ["node"]

pytestmark = pytest.mark.postgres

in_thread = trio.to_thread.run_sync
ALTER = "ALTER TABLE seen ADD COLUMN IF NOT EXISTS note TEXT"
WAITING = "SELECT FROM pg_locks WHERE NOT granted AND locktype = 'relation'"


@pytest.fixture
def reader(dsn):
    """A connection with an open transaction that has read the table, as `pg_dump` has."""
    query(dsn, SETUP)
    with psycopg.connect(dsn) as connection:
        connection.execute("SELECT * FROM seen")
        yield connection


async def test_queries_run_while_a_starting_replica_waits_behind_a_reader(conn, dsn, reader, caplog):
    async def start_replica():
        async with running(listen(conn, ignore, checkpoints=store, standby=True)):
            pass

    store = PostgresCheckpoints(dsn, setup=ALTER, configure="PREPARE one AS SELECT 1", timeout=1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(start_replica)
        await until(lambda: query(dsn, WAITING))
        assert await in_thread(query, f"{dsn}?options=-cstatement_timeout%3D5000", "SELECT * FROM seen") == []
        await until(lambda: caplog.messages)
        reader.rollback()
    (warning,) = caplog.messages
    assert "for a lock, and keeps retrying. It gives up each request after at most 0.5 s" in warning
    assert query(dsn, "SELECT note FROM seen") == []


async def test_replicas_start_beside_writers_whose_transactions_overlap(dsn):
    async def write(delay):
        await trio.sleep(delay)
        while True:
            await in_thread(query, dsn, "INSERT INTO seen VALUES (1); SELECT pg_sleep(0.6)")

    query(dsn, SETUP)
    async with trio.open_nursery() as nursery:
        for delay in (0, 0.2, 0.4):
            nursery.start_soon(write, delay)
        await until(lambda: query(dsn, "SELECT FROM seen"))
        async with connecting(*[PostgresCheckpoints(dsn, setup=ALTER)] * 2):
            pass
        nursery.cancel_scope.cancel()
    assert query(dsn, "SELECT count(note) FROM seen") == [(0,)]


async def test_many_listeners_retry_one_at_a_time(dsn, reader):
    def count_attempts():
        return query(dsn, "SELECT last_value FROM attempts")[0][0]

    query(dsn, "CREATE SEQUENCE attempts")
    stores = [PostgresCheckpoints(dsn, setup=f"SELECT nextval('attempts'); {ALTER}", timeout=1) for _ in range(8)]
    async with connecting(*stores):
        await until(lambda: count_attempts() >= 10)
        before = count_attempts()
        await trio.sleep(2)
        # One retry and its pause take more than a second by now. Without a pause, there would be four.
        assert count_attempts() - before <= 2
        reader.rollback()


async def test_the_limit_does_not_apply_to_the_wait_for_another_replicas_setup(dsn):
    def address():
        logins.append(dsn)
        return dsn

    logins = []
    async with connecting(PostgresCheckpoints(dsn, setup="SELECT pg_sleep(1)")):
        await until(lambda: query(dsn, "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'"))
        assert await PostgresCheckpoints(address, setup=SETUP).load("people") is None
    assert len(logins) == 1


@pytest.mark.parametrize(
    ("options", "configure"), [("?options=-clock_timeout%3D50", ""), ("", "SET lock_timeout = 50")]
)
async def test_a_lower_lock_timeout_of_the_session_is_still_reported(dsn, reader, options, configure):
    with trio.fail_after(10), pytest.raises(DatabaseUnavailable, match="lock timeout"):
        await PostgresCheckpoints(dsn + options, setup=ALTER, configure=configure).load("people")


@pytest.mark.parametrize("limit", ["SET LOCAL lock_timeout = 300", "LOCK seen NOWAIT"])
async def test_a_setup_with_a_limit_of_its_own_is_retried_too(dsn, reader, limit, caplog):
    async with connecting(PostgresCheckpoints(dsn, setup=f"{limit}; {ALTER}", timeout=1)):
        await until(lambda: "keeps retrying" in caplog.text)
        reader.rollback()
    assert query(dsn, "SELECT note FROM seen") == []


@pytest.mark.parametrize("before", ["", "SELECT 1"], ids=["first start after the upgrade", "changed text"])
@pytest.mark.parametrize("statement", [ALTER, f"DO $$ BEGIN {ALTER}; END $$"])
async def test_no_query_waits_for_longer_than_half_of_timeout_beside_a_long_reader(dsn, reader, before, statement):
    def query_often():
        end = time.monotonic() + 3
        while time.monotonic() < end:
            # The server measures the wait, so a busy test process cannot prolong it.
            query(dsn, "SET lock_timeout = 1000; SELECT * FROM seen")

    await PostgresCheckpoints(dsn, setup=before).load("people")
    async with connecting(PostgresCheckpoints(dsn, setup=statement, timeout=1)):
        await until(partial(query, dsn, WAITING))
        await in_thread(query_often)
        reader.rollback()
    assert query(dsn, "SELECT note FROM seen") == []


@pytest.mark.parametrize("mode", ["ACCESS SHARE", "ROW EXCLUSIVE", "SHARE UPDATE EXCLUSIVE", "ACCESS EXCLUSIVE"])
async def test_a_restart_and_a_new_listener_wait_for_no_dump_writer_index_build_or_migration(dsn, mode):
    setup = f"{SETUP}; {ALTER}; CREATE INDEX IF NOT EXISTS by_note ON seen (note); INSERT INTO seen VALUES (1)"
    await PostgresCheckpoints(dsn, setup=setup).load("people")
    with psycopg.connect(dsn) as other, trio.fail_after(20):
        other.execute(f"LOCK seen IN {mode} MODE")
        for name in ("people", "new"):
            await PostgresCheckpoints(dsn, setup=setup).load(name)
    assert query(dsn, "SELECT number FROM seen") == [(1,)]


async def test_a_slow_setup_that_catches_errors_ends_and_counts_once(dsn):
    block = "DO $$ BEGIN PERFORM pg_sleep(0.7); EXCEPTION WHEN OTHERS THEN NULL; END $$"
    async with connecting(PostgresCheckpoints(dsn, setup=f"{SETUP}; INSERT INTO seen VALUES (1); {block}", timeout=1)):
        pass
    assert query(dsn, "SELECT number FROM seen") == [(1,)]


@pytest.mark.parametrize(
    "setup",
    [
        f"DO $$ BEGIN {ALTER}; EXCEPTION WHEN OTHERS THEN NULL; END $$",
        f"DO $$ BEGIN {ALTER}; EXCEPTION WHEN SQLSTATE '55P03' THEN NULL; END $$",
        "SELECT public.migrate()",
        "DO $$ BEGIN PERFORM migrate(); END $$",
    ],
)
async def test_a_setup_that_catches_all_errors_skips_no_statement(dsn, reader, setup):
    body = f"BEGIN {ALTER}; EXCEPTION WHEN OTHERS THEN NULL; END"
    query(dsn, f"CREATE FUNCTION migrate() RETURNS void AS $$ {body} $$ LANGUAGE plpgsql")
    async with connecting(PostgresCheckpoints(dsn, setup=setup)):
        await until(partial(query, dsn, WAITING))
        await trio.sleep(0.4)
        reader.rollback()
    assert query(dsn, "SELECT note FROM seen") == []


@pytest.mark.parametrize(
    ("options", "scripts", "expected"),
    [
        ("", {"setup": ALTER}, "0"),
        ("", {"setup": f"BEGIN; {ALTER}; COMMIT"}, "0"),
        ("", {"setup": ALTER, "configure": "SET lock_timeout = '7s'"}, "7s"),
        ("?options=-clock_timeout%3D1min", {"setup": ALTER}, "1min"),
    ],
)
async def test_handlers_keep_their_lock_timeout_after_a_retry(dsn, reader, options, scripts, expected):
    async def release():
        await until(partial(query, dsn, WAITING))
        await until(lambda: not query(dsn, WAITING))
        reader.rollback()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(release)
        async with PostgresCheckpoints(dsn + options, **scripts).begin("people") as db:
            assert await db.fetchall("SHOW lock_timeout") == [(expected,)]


async def test_a_replica_starts_beside_overlapping_writers_that_outlast_half_of_timeout(dsn):
    async def write(delay):
        await trio.sleep(delay)
        while True:
            await in_thread(query, dsn, "INSERT INTO seen VALUES (1); SELECT pg_sleep(1)")

    query(dsn, SETUP)
    async with trio.open_nursery() as nursery:
        for delay in (0, 0.25, 0.5, 0.75):
            nursery.start_soon(write, delay)
        await until(lambda: query(dsn, "SELECT FROM seen"))
        async with connecting(PostgresCheckpoints(dsn, setup=ALTER, timeout=1)):
            pass
        nursery.cancel_scope.cancel()


def test_the_limit_exceeds_half_of_timeout_only_after_the_holders_have_ended(dsn, reader):
    def limits(attempts):
        return [retries.choose_limit(ALTER, 0.2, connection) for _ in range(attempts)]

    def read_again():
        reader.rollback()
        reader.execute("SELECT * FROM seen")

    retries = _Retries()
    query(dsn, "CREATE TABLE unrelated ()")
    with psycopg.connect(dsn, autocommit=True) as own, psycopg.connect(dsn) as other:
        other.execute("SELECT FROM unrelated")
        connection = SimpleNamespace(fetch=lambda sql, *parameters: own.execute(sql, parameters).fetchall())
        assert limits(3) == [0.2, 0.2, 0.2]
        read_again()
        assert limits(2) == [0.4, 0.2]
        read_again()
        assert limits(2) == [0.8, 0.2]
        read_again()
        reader.execute("SET application_name = pg_dump")
        assert limits(1) == [0.2]
        reader.rollback()
        limits(1)
        # Without a known holder, nothing shows that the request can succeed.
        assert limits(1) == [0.2]
