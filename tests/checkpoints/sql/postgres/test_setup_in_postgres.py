"""`setup` runs once in PostgreSQL, also with replicas, poolers, restores, versions and roles that lack permissions."""

# ruff: noqa: S608 - the statements are our own

import subprocess

import pytest
import trio

from tests.support.database_setups import connecting, database
from tests.support.postgres import find_programs, query, running_pgbouncer
from trio_extreme import InvalidArgument, PostgresCheckpoints, ReadModelVersion, SqliteCheckpoints
from trio_extreme.testing import open_scratch_db

__all__ = ["database"]

pytestmark = pytest.mark.postgres

SETUP = "CREATE TABLE IF NOT EXISTS runs (n int); INSERT INTO runs VALUES (1)"
CHANGED = f"{SETUP}; ALTER TABLE runs ADD COLUMN IF NOT EXISTS note text"


async def start(dsn, setup=SETUP, table="runs", **options):
    """Connect as a new process does, and return how often a `setup` has run."""
    with trio.fail_after(20):
        await PostgresCheckpoints(dsn, setup=setup, **options).load("people")
    return query(dsn, f"SELECT count(*) FROM {table}")[0][0]


@pytest.mark.parametrize(
    "setup",
    [SETUP, f"SET LOCAL lock_timeout = '5s'; {SETUP}", f"BEGIN; {SETUP}; COMMIT; SELECT pg_sleep(0.2)"],
    ids=["plain", "setting", "commit"],
)
async def test_two_replicas_of_twenty_listeners_start_together(dsn, setup):
    async with trio.open_nursery() as nursery:
        for store in [PostgresCheckpoints(dsn, setup=setup, timeout=60) for _ in range(2)]:
            for number in range(20):
                nursery.start_soon(store.load, str(number))
    assert query(dsn, "TABLE runs") == [(1,)]


async def test_two_replicas_start_together_behind_pgbouncer(postgres, dsn):
    with running_pgbouncer(postgres, "session", default_pool_size=4) as address:
        for _ in range(2):
            with pytest.raises(InvalidArgument, match="configure="):
                await start(address, "SET shop.tenant = 7")
        for _ in range(2):
            scripts = {"setup": SETUP, "configure": "PREPARE own AS TABLE runs; CREATE TEMP TABLE own ()"}
            async with connecting(*[PostgresCheckpoints(address, **scripts) for _ in range(2)]):
                pass
    assert query(dsn, "TABLE runs") == [(1,)]


@pytest.mark.parametrize("schema", ["public", "shop"])
async def test_a_restore_brings_back_the_record_of_its_tables(dsn, tmp_path, schema):
    def run(program, *arguments):
        subprocess.run([find_programs() / program, "--dbname", dsn, *arguments], check=True)

    options = {"table": f"{schema}.runs", "schema": schema}
    await start(dsn, **options)
    run("pg_dump", "--format=custom", "--file", tmp_path / "dump")
    assert await start(dsn, CHANGED, **options) == 2
    run("pg_restore", "--clean", "--if-exists", tmp_path / "dump")
    assert [await start(dsn, setup, **options) for setup in (SETUP, CHANGED, CHANGED)] == [1, 2, 2]
    assert query(dsn, f"SELECT count(note) FROM {schema}.runs") == [(0,)]


async def test_it_runs_again_in_a_schema_that_was_dropped(dsn):
    store = PostgresCheckpoints(dsn, setup=SETUP, schema="shop")
    for _ in range(2):
        await store.load("people")
        assert query(dsn, "TABLE shop.runs") == [(1,)]
        query(dsn, "DROP SCHEMA shop CASCADE")


async def test_each_version_runs_it_once(dsn):
    for number in "1212":
        assert await start(dsn, table=f"sales_v{number}.runs", version=ReadModelVersion("sales", number)) == 1


async def test_tenants_that_share_a_table_of_checkpoints_each_run_it_once(dsn):
    query(dsn, "CREATE SCHEMA north; CREATE SCHEMA south")
    for tenant in ("north", "south") * 2:
        await PostgresCheckpoints(dsn, setup=SETUP, configure=f"SET search_path = {tenant}").load(tenant)
        assert query(dsn, f"TABLE {tenant}.runs") == [(1,)]


async def test_setup_gets_the_settings_of_a_configure_that_needs_its_tables(dsn):
    query(dsn, "CREATE SCHEMA north")
    configure = "PREPARE own AS TABLE north.runs; SET search_path = north"
    assert [await start(dsn, table="north.runs", configure=configure) for _ in range(2)] == [1, 1]


async def test_configure_must_not_commit(dsn):
    with pytest.raises(InvalidArgument, match="configure must not end the transaction"):
        await start(dsn, configure="COMMIT")


async def test_a_comment_of_the_program_is_kept(dsn):
    await start(dsn, f"{SETUP};")
    query(dsn, "COMMENT ON COLUMN trio_extreme_checkpoints.name IS 'It''s 100% ours'")
    assert [await start(dsn), await start(dsn)] == [2, 2]
    ((comment,),) = query(dsn, "SELECT col_description(to_regclass('trio_extreme_checkpoints'), 1)")
    assert comment.startswith("It's 100% ours\n")


# --- scratch databases


@pytest.mark.parametrize("kind", ["postgres", "sqlite"])
async def test_each_scratch_database_runs_both_scripts(dsn, path, kind):
    scripts = {
        "setup": SETUP,
        "configure": "CREATE TEMP TABLE spare (n int); CREATE TEMP VIEW own AS SELECT n FROM runs",
    }
    store = PostgresCheckpoints(dsn, **scripts) if kind == "postgres" else SqliteCheckpoints(path, **scripts)
    await store.load("people")
    for _ in range(2):
        async with open_scratch_db(store) as db:
            await db.execute("INSERT INTO runs VALUES (2)")
            assert await db.fetchall("SELECT n FROM own ORDER BY n") == [(1,), (2,)]


@pytest.mark.parametrize(
    ("scripts", "message"),
    [
        ({"configure": "SET search_path = public"}, "configure must not change the search path"),
        ({"configure": f"{SETUP}; COMMIT"}, "configure must not end the transaction"),
        ({"configure": "SET a.b = 1", "setup": f"{SETUP}; COMMIT"}, "setup must not end the transaction"),
    ],
)
async def test_configure_does_not_let_a_scratch_database_reach_the_real_one(dsn, scripts, message):
    with pytest.raises(InvalidArgument, match=message):
        async with open_scratch_db(PostgresCheckpoints(dsn, **scripts)):
            pass
    assert query(dsn, "SELECT FROM pg_class WHERE relname = 'runs'") == []


# --- permissions


async def test_a_role_that_configure_assumes_needs_not_own_the_checkpoints(database):
    database.query("CREATE ROLE weak; GRANT weak TO shop; GRANT ALL ON SCHEMA public TO weak")
    database.query("GRANT ALL ON trio_extreme_checkpoints TO weak")
    try:
        assert [await start(database.dsn, configure="SET ROLE weak") for _ in range(2)] == [1, 1]
        assert database.query("SELECT tableowner FROM pg_tables WHERE tablename = 'runs'") == [("weak",)]
    finally:
        database.query("DROP OWNED BY weak CASCADE; DROP ROLE weak")


FORBID_COMMENTS = """
    CREATE FUNCTION forbid() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$;
    CREATE EVENT TRIGGER forbid ON ddl_command_start WHEN TAG IN ('COMMENT') EXECUTE FUNCTION forbid()
"""


@pytest.mark.parametrize(
    "obstacle",
    [
        "ALTER TABLE trio_extreme_checkpoints OWNER TO tester; GRANT ALL ON trio_extreme_checkpoints TO shop",
        "REVOKE SELECT ON pg_description FROM PUBLIC",
        FORBID_COMMENTS,
    ],
    ids=["owner", "catalog", "trigger"],
)
async def test_a_role_that_cannot_keep_the_record_runs_it_at_each_start(database, obstacle):
    database.query(obstacle)
    assert [await start(database.dsn) for _ in range(2)] == [1, 2]


@pytest.mark.parametrize("revoked", ["pg_settings", "pg_depend", "pg_proc", "pg_prepared_statements"])
async def test_a_hardened_catalog_neither_stops_a_start_nor_hides_a_setting(database, revoked):
    database.query(f"REVOKE ALL ON {revoked} FROM PUBLIC")
    assert [await start(database.dsn) for _ in range(2)] == [1, 1]
    for statement in ("SET shop.tenant = 7", "SET TIME ZONE 7", "PREPARE own AS SELECT 1"):
        with pytest.raises(InvalidArgument, match="configure="):
            await start(database.dsn, statement)
