"""A start after a migration has dropped the checkpoint table is rejected, and the trace for that harms no restore."""

# ruff: noqa: S608 - the names are the tests' own

import sqlite3
import subprocess
from contextlib import closing
from functools import partial

import psycopg
import pytest
import trio

from tests.support.bridge_apis import AIO, BLOCKING, write
from tests.support.driver_fixtures import settings
from tests.support.drivers import Alchemy, Django, each_driver, replicas
from tests.support.own_stores import in_shops, shop
from tests.support.postgres import PASSWORD, find_programs, query
from tests.support.read_models import SETUP, SqliteModel
from trio_extreme import CheckpointError, PostgresCheckpoints, ReadModelVersion, SqliteCheckpoints, blocking

__all__ = ["settings", "shop"]

TABLE = "trio_extreme_checkpoints"
COMMENT = "SELECT obj_description(to_regnamespace('people'))"


def statement_in(error):
    return str(error).partition("empty the read models and run: ")[2]


async def check_refusal_and_remedies(shop, **options):
    async def handle(event, db):
        db.defer(shop.insert, [event.number])

    run = shop.model.query
    await shop.handle_all(2, handle, **options)
    run(f"CREATE TABLE backup AS SELECT * FROM {TABLE}")
    run(f"DROP TABLE {TABLE}")
    for _ in range(2):
        with pytest.raises(CheckpointError, match=f"{TABLE} was dropped") as refusal:
            await shop.handle_all(1, handle, **options)
    assert shop.model.rows() == [0, 1]
    run(statement_in(refusal.value))
    run(f"INSERT INTO {TABLE} SELECT * FROM backup")
    await shop.handle_all(1, handle, **options)
    assert shop.model.rows() == [0, 1, 2, 3, 4]
    run(f"DROP TABLE {TABLE}")
    run("DELETE FROM seen")
    run(statement_in(refusal.value))
    await shop.handle_all(1, handle, **options)
    assert shop.model.rows() == [0, 1, 2, 3, 4, 5]


@in_shops()
async def test_the_next_start_is_rejected_until_the_table_is_restored_or_created(shop):
    await check_refusal_and_remedies(shop)


@in_shops(stores=["postgres"])
async def test_the_next_start_with_partitions_is_rejected(shop):
    await check_refusal_and_remedies(shop, partitions=2)


@in_shops(stores=["postgres"])
@pytest.mark.parametrize("partitions", [None, 2])
async def test_a_table_in_a_schema_of_its_own_is_missed(shop, partitions):
    async def handle(event, db):
        db.defer(shop.insert, [event.number])

    async def handle_one(**options):
        store = PostgresCheckpoints(shop.model.dsn, schema="listeners", **options)
        await shop.handle_all(1, handle, store=store, partitions=partitions)

    shop.model.query(SETUP)
    await handle_one()
    shop.model.query(f"DROP TABLE listeners.{TABLE}")
    with pytest.raises(CheckpointError, match=f"{TABLE} was dropped"):
        await handle_one()
    assert shop.model.rows() == [0]
    # This read model is in that schema, and was dropped with the checkpoints.
    await handle_one(setup=SETUP)
    assert shop.model.query("SELECT count(*) FROM listeners.seen") == [(3,)]


@in_shops()
async def test_a_database_that_was_emptied_and_migrated_again_is_accepted(shop):
    async def handle(event, db):
        db.defer(shop.insert, [event.number])

    await shop.handle_all(1, handle)
    for table in TABLE, "seen":
        shop.model.query(f"DROP TABLE {table}")
    shop.model.query(SETUP)
    shop.model.query("CREATE TABLE alembic_version AS SELECT 'a1b2c3' AS version_num")
    await shop.handle_all(1, handle)
    assert shop.model.rows() == [0, 1]


@in_shops(["trio"])
async def test_a_test_that_drops_all_its_tables_starts_again(shop):
    async def handle(event, db):
        db.defer(shop.insert, [event.number])

    await shop.handle_all(1, handle)
    for table in TABLE, "seen":
        shop.model.query(f"DROP TABLE {table}")
    await shop.handle_all(1, handle)
    assert shop.model.rows() == [0, 1]


def check_driver(driver, settings, address, run):
    run(SETUP)
    write(settings, 2)
    with replicas(driver, settings, address) as start:
        start().until_at(1)
    run(f"DROP TABLE {TABLE}")
    with replicas(driver, settings, address) as start:
        assert f"{TABLE} was dropped" in str(start().until_failed())
    assert run("SELECT count(*) FROM seen") == [(2,)]


@pytest.mark.postgres
@each_driver(["asyncpg", "psycopg2", "django"])
def test_the_stores_of_frameworks_are_rejected(driver, settings, dsn):
    check_driver(driver, settings, dsn, partial(query, dsn))


@pytest.mark.slow  # It needs the drivers of the dependency group `frameworks`.
@pytest.mark.parametrize(
    "driver", [Alchemy(BLOCKING, "pysqlite"), Alchemy(AIO, "aiosqlite"), Django()], ids=["plain", "aio", "django"]
)
def test_the_stores_of_frameworks_are_rejected_in_sqlite(driver, settings, tmp_path):
    path = tmp_path / "shop.db"
    check_driver(driver, settings, f"sqlite:///{path}", SqliteModel(path).query)


def test_a_file_that_another_writer_has_locked_opens_without_its_trace(path):
    trio.run(SqliteCheckpoints(path).load, "people")
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute(f"DROP VIEW {TABLE}_existed")
        other.execute("BEGIN IMMEDIATE")
        assert trio.run(SqliteCheckpoints(path).load, "people") is None


# --- schemas of PostgreSQL


@pytest.fixture
def work(settings, dsn):
    """A function that appends an event, and lets a listener with these options of its store catch up."""

    def run(address=dsn, **options):
        def handle(event, db):
            db.defer("INSERT INTO seen VALUES (%s)", [event.number])

        write(settings, 1)
        with blocking.open_connection(settings) as conn, blocking.fail_after(30):
            store = PostgresCheckpoints(address, **{"setup": SETUP, **options})
            with blocking.run_listeners(blocking.Listener(conn, "people", handle, checkpoints=store)) as running:
                running.settle()

    return run


def rows_in(dsn, schema):
    return [number for (number,) in query(dsn, f"SELECT number FROM {schema}.seen ORDER BY 1")]


@pytest.mark.postgres
@pytest.mark.parametrize(
    ("schema", "options"),
    [('"Shop\'s 5%"', {"schema": "Shop's 5%"}), ("reports_v1", {"version": ReadModelVersion("reports", "1")})],
    ids=["schema", "version"],
)
def test_each_schema_has_its_own_trace_which_is_dropped_with_it(work, dsn, schema, options):
    work(**options)
    query(dsn, f"DROP TABLE {schema}.{TABLE}")
    with pytest.raises(CheckpointError, match="was dropped") as refusal:
        work(**options)
    query(dsn, "CREATE SCHEMA tenant; CREATE TABLE tenant.prices AS SELECT 1")
    work(schema="tenant")
    query(dsn, f"DELETE FROM {schema}.seen; {statement_in(refusal.value)}")
    work(**options)
    assert rows_in(dsn, schema) == [0, 1, 2, 3]
    query(dsn, f"DROP SCHEMA {schema} CASCADE; CREATE SCHEMA {schema}; CREATE TABLE {schema}.prices AS SELECT 1")
    work(**options)
    assert rows_in(dsn, schema) == [0, 1, 2, 3, 4]


@pytest.mark.postgres
def test_the_comment_of_a_schema_is_kept(work, dsn):
    query(dsn, "CREATE SCHEMA people; COMMENT ON SCHEMA people IS 'Ana''s 100% \\ own'")
    for _ in range(2):
        work(schema="people")
    assert query(dsn, COMMENT) == [(f"Ana's 100% \\ own\nThis schema needs its table {TABLE}.",)]


@pytest.mark.postgres
@pytest.mark.parametrize("schema", ["public", "people"])
@pytest.mark.parametrize("has_trace", [False, True])
def test_a_clean_restore_loads_a_dump_with_or_without_the_trace(work, dsn, tmp_path, schema, has_trace):
    def tool(name, *arguments):
        subprocess.run([find_programs() / name, "-d", dsn, *arguments], check=True)

    work(schema=schema)
    if not has_trace:
        query(dsn, f"DROP VIEW {TABLE}_existed" if schema == "public" else "COMMENT ON SCHEMA people IS NULL")
    tool("pg_dump", "-Fc", "-f", tmp_path / "dump")
    work(schema=schema)
    tool("pg_restore", "--clean", "--single-transaction", tmp_path / "dump")
    assert rows_in(dsn, schema) == [0]
    work(schema=schema)
    assert rows_in(dsn, schema) == [0, 1, 2]


@pytest.mark.postgres
def test_a_start_does_not_replace_the_trace_that_a_running_restore_has_dropped(work, dsn):
    work(schema="public")
    with psycopg.connect(dsn, application_name="pg_restore", autocommit=True) as restore:
        restore.execute(f"DROP VIEW {TABLE}_existed")
        work(schema="public")
        restore.execute(f"CREATE VIEW {TABLE}_existed AS SELECT 1 AS format")
    assert rows_in(dsn, "public") == [0, 1]


@pytest.mark.postgres
@pytest.mark.parametrize("is_hardened", [False, True])
def test_a_role_that_does_not_own_its_schema_starts_without_a_trace(work, dsn, is_hardened):
    if is_hardened:
        query(dsn, "REVOKE SELECT ON pg_description FROM PUBLIC")
    query(dsn, f"CREATE SCHEMA people; CREATE ROLE guest LOGIN PASSWORD '{PASSWORD}'")
    query(dsn, "GRANT ALL ON SCHEMA people TO guest")
    try:
        work(f"{dsn}?user=guest", schema="people")
        assert (rows_in(dsn, "people"), query(dsn, COMMENT)) == ([0], [(None,)])
    finally:
        query(dsn, "GRANT SELECT ON pg_description TO PUBLIC; DROP OWNED BY guest; DROP ROLE guest")


@pytest.mark.postgres
async def test_a_setup_that_commits_leaves_the_trace_too(dsn):
    await PostgresCheckpoints(dsn, schema="people", setup=f"BEGIN; {SETUP}; COMMIT").load("people")
    assert query(dsn, COMMENT) == [(f"This schema needs its table {TABLE}.",)]


@pytest.mark.postgres
def test_a_database_that_forbids_views_starts_without_a_trace(work, dsn):
    query(dsn, "CREATE FUNCTION forbid() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$")
    query(dsn, "CREATE EVENT TRIGGER forbid ON ddl_command_start WHEN TAG IN ('CREATE VIEW') EXECUTE FUNCTION forbid()")
    work()
    assert rows_in(dsn, "public") == [0]
