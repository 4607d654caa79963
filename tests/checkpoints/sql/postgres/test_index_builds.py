"""A replica that starts or reconnects beside CREATE INDEX CONCURRENTLY leaves the build alone."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import psycopg
import pytest
import sqlalchemy as sa

from tests.support.bridge_apis import PATIENCE, wait_until
from tests.support.database_setups import database
from tests.support.django_models import django
from tests.support.driver_fixtures import role, settings, shop, start
from tests.support.drivers import DRIVERS, each_driver
from tests.support.postgres import query
from trio_extreme import DeadLetter, PostgresCheckpoints, ReadModelVersion
from trio_extreme.checkpoints.django import DjangoCheckpoints
from trio_extreme.checkpoints.sql.postgres.locks import lock_key

__all__ = ["database", "django", "role", "settings", "shop", "start"]

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

with_own_store = each_driver(["own-aio"])

TABLE = "CREATE TABLE IF NOT EXISTS sales (n int)"
INDEX = "CREATE INDEX IF NOT EXISTS by_number ON sales (n)"
SETUP = f"{TABLE}; {INDEX}"
SLOWLY = """
    CREATE FUNCTION slowly(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
        WHILE NOT pg_try_advisory_xact_lock_shared(7) LOOP PERFORM pg_sleep(0.02); END LOOP;
        RETURN n;
    END $$
"""
CREATE = "CREATE INDEX CONCURRENTLY by_day ON sales (slowly(n))"
REINDEX = "REINDEX INDEX CONCURRENTLY by_day"
WARNING = "builds an index concurrently"
HAS_WAITED = "SELECT FROM pg_locks WHERE waitstart < clock_timestamp() - interval '0.3 s' AND locktype = 'relation'"
QUEUE = "SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"


@pytest.fixture
def sales(shop):
    shop.query(f"{SETUP}; INSERT INTO sales VALUES (0); {SLOWLY}")  # noqa: S608 - constants
    shop.append(1)


@contextmanager
def building(dsn, sql=CREATE):
    """Run a build whose scan of the table lasts for the block. It must then succeed, and leave no invalid index."""
    with ThreadPoolExecutor(1) as threads:
        with psycopg.connect(dsn, autocommit=True) as brake:
            brake.execute("SELECT pg_advisory_lock(7)")
            build = threads.submit(query, dsn, sql)
            wait_until(lambda: query(dsn, "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'"))
            yield
        build.result(PATIENCE)
    assert query(dsn, "SELECT FROM pg_index WHERE NOT indisvalid") == []


@contextmanager
def build_that_waits(dsn):
    """Run a build that waits for an older transaction during the block. It must then succeed."""
    with ThreadPoolExecutor(1) as threads:
        with psycopg.connect(dsn) as older:
            older.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            build = threads.submit(query, dsn, CREATE)
            wait_until(lambda: query(dsn, "SELECT FROM pg_locks WHERE locktype = 'virtualxid' AND NOT granted"))
            yield
        build.result(PATIENCE)


@pytest.fixture
def late_deadlock_checks(dsn):
    query(dsn, "ALTER ROLE ALL SET deadlock_timeout = '1h'")
    yield
    query(dsn, "ALTER ROLE ALL RESET deadlock_timeout")


@pytest.fixture
def count_requests(postgres):
    """A function that returns how many lock requests have timed out during the test."""
    before = len(postgres.read_log())
    return lambda: postgres.read_log()[before:].count("canceling statement due to lock timeout")


@with_own_store
@pytest.mark.parametrize("sql", [CREATE, REINDEX])
@pytest.mark.usefixtures("sales")
def test_a_replica_waits_for_a_build_and_says_so(*, start, shop, dsn, role, driver, sql, caplog):
    # An ordinary role sees little of the sessions of other roles.
    shop.query("ALTER TABLE sales OWNER TO clerk")
    if sql == REINDEX:
        shop.query(CREATE)
    with building(dsn, sql):
        replica = start(store=driver.store(role, setup=SETUP, timeout=2))
        replica.until(lambda: WARNING in caplog.text or shop.query(HAS_WAITED))
        assert WARNING in caplog.text
    replica.until_at(0)
    assert "on the table public.sales" in caplog.text
    assert shop.rows() == [0]


@with_own_store
@pytest.mark.usefixtures("sales")
@pytest.mark.parametrize("options", [{}, {"partitions": 2}], ids=str)
def test_a_listener_reconnects_during_a_build(*, start, shop, dsn, driver, options, count_requests):
    replica = start(store=driver.store(dsn, setup=f"{SETUP}; SELECT 1", timeout=2), **options)
    replica.until_at(0)
    with building(dsn):
        shop.query("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'trio_extreme'")
        shop.append(1)
        replica.until_at(1)
    assert count_requests() == 0
    assert shop.rows() == [0, 1]


@with_own_store
@pytest.mark.parametrize("setup", [SETUP, f"DO $$ BEGIN {INDEX}; END $$"], ids=["plain", "in a block"])
@pytest.mark.usefixtures("sales")
def test_a_build_may_end_during_the_first_attempts_of_twenty_listeners(start, shop, dsn, driver, setup):
    # The other stores run no SQL of the program, but they queue for the same lock.
    drivers = [driver] * 18 + [DRIVERS["asyncpg"], DRIVERS["django"]]
    replicas = []
    with psycopg.connect(dsn, autocommit=True) as gate, building(dsn):
        gate.execute("SELECT pg_advisory_lock(%s)", [lock_key("setup")])
        for number, each in enumerate(drivers):
            # Listeners that share a store would not each queue for the lock.
            store = driver.store(dsn, setup=setup) if each is driver else None
            replicas.append(start(store=store, driver=each, name=f"listener {number}"))
        wait_until(lambda: len(shop.query(QUEUE)) == len(drivers))
        gate.close()
    for replica in replicas:
        replica.until_at(0)
    assert shop.rows() == [0] * len(drivers)


@with_own_store
@pytest.mark.usefixtures("sales", "late_deadlock_checks")
def test_setup_requests_no_lock_before_a_build_has_checked_for_a_deadlock(
    *, start, shop, dsn, role, driver, count_requests, caplog
):
    shop.query("ALTER TABLE sales OWNER TO clerk")
    with build_that_waits(dsn):
        replica = start(store=driver.store(role, setup=f"DO $$ BEGIN {INDEX}; END $$", timeout=2))
        replica.until(lambda: WARNING in caplog.text or count_requests())
        assert count_requests() == 0
    replica.until_at(0)
    assert shop.rows() == [0]


@with_own_store
@pytest.mark.usefixtures("sales")
def test_a_setup_that_does_not_need_the_table_runs_while_a_build_waits_for_a_long_transaction(start, dsn, driver):
    setup = f"DO $$ BEGIN IF to_regclass('by_number') IS NULL THEN {INDEX}; END IF; END $$"
    with build_that_waits(dsn):
        start(store=driver.store(dsn, setup=setup)).until_at(0)


@with_own_store
@pytest.mark.usefixtures("sales")
def test_requests_stay_short_if_setup_locks_the_table_in_a_block(start, shop, dsn, driver, count_requests):
    has_waited = "SELECT FROM pg_locks WHERE waitstart < clock_timestamp() - interval '1 s' AND locktype = 'relation'"
    with building(dsn):
        replica = start(store=driver.store(dsn, setup=f"DO $$ BEGIN {INDEX}; END $$", timeout=4))
        # The fifth request would last for 1.6 seconds.
        while count_requests() < 5:
            assert not shop.query(has_waited)
            assert replica.error is None
            time.sleep(0.05)  # PostgreSQL has no mock clock.
    replica.until_at(0)


@with_own_store
@pytest.mark.usefixtures("sales")
def test_a_build_on_a_partition_holds_its_parent(start, shop, dsn, driver, caplog):
    setup = "CREATE INDEX IF NOT EXISTS of_all ON all_sales (n)"
    shop.query("CREATE TABLE all_sales (n int) PARTITION BY RANGE (n)")
    shop.query(f"ALTER TABLE all_sales ATTACH PARTITION sales DEFAULT; {setup}")
    with building(dsn):
        replica = start(store=driver.store(dsn, setup=setup, timeout=1))
        replica.until(lambda: WARNING in caplog.text or shop.query(HAS_WAITED))
        assert WARNING in caplog.text
    replica.until_at(0)


@with_own_store
@pytest.mark.parametrize(
    "options",
    [
        # The remedy of the warning: the index is in a migration.
        {"setup": TABLE},
        {"setup": f"DO $$ BEGIN IF to_regclass('by_number') IS NULL THEN {INDEX}; END IF; END $$"},
        {"setup": f"{TABLE}; CREATE INDEX IF NOT EXISTS of_seen ON seen (number)"},
        {"setup": f"CREATE SCHEMA IF NOT EXISTS blue; SET LOCAL search_path = blue, public; {SETUP}"},
        {"setup": f"{SETUP}; CREATE TABLE IF NOT EXISTS seen (n int)", "version": ReadModelVersion("reports", "2")},
    ],
    ids=["no index", "conditional", "other table", "own search path", "other version"],
)
@pytest.mark.usefixtures("sales")
def test_a_setup_that_does_not_need_the_table_runs_during_a_build(start, dsn, driver, options):
    with building(dsn):
        start(store=driver.store(dsn, **options)).until_at(0)


@with_own_store
@pytest.mark.usefixtures("sales")
def test_an_unchanged_column_of_the_parent_is_no_reason_to_wait_for_a_partition(start, shop, dsn, driver):
    shop.query("CREATE TABLE all_sales (n int) PARTITION BY RANGE (n)")
    shop.query("ALTER TABLE all_sales ATTACH PARTITION sales DEFAULT")
    with building(dsn):
        start(store=driver.store(dsn, setup="ALTER TABLE all_sales ADD COLUMN IF NOT EXISTS n int")).until_at(0)


@with_own_store
@pytest.mark.usefixtures("sales")
def test_a_build_in_another_schema_does_not_shorten_the_requests(start, shop, dsn, driver):
    shop.query("CREATE SCHEMA archive; CREATE TABLE archive.sales AS SELECT 0 AS n")
    with building(dsn, CREATE.replace("sales", "archive.sales")):
        with psycopg.connect(dsn) as reader:
            reader.execute("SELECT FROM sales")
            replica = start(store=driver.store(dsn, setup="ALTER TABLE sales ADD COLUMN IF NOT EXISTS n int"))
            wait_until(lambda: shop.query(HAS_WAITED))
        replica.until_at(0)


@with_own_store
@pytest.mark.usefixtures("sales")
def test_setup_queues_for_its_lock_behind_analyze(*, start, shop, dsn, role, driver, count_requests, caplog):
    shop.query("ALTER TABLE sales OWNER TO clerk; CREATE INDEX by_day ON sales (slowly(n))")
    with building(dsn, "ANALYZE sales"):
        replica = start(store=driver.store(role, setup=SETUP, timeout=2))
        replica.until(lambda: count_requests() > 0)
    replica.until_at(0)
    assert WARNING not in caplog.text


@each_driver(["asyncpg", "psycopg2", "django"])
@pytest.mark.usefixtures("sales")
def test_the_stores_of_frameworks_start_and_reconnect_during_a_build(start, shop, dsn, driver, django):
    version = ReadModelVersion("reports", "1")
    if driver is DRIVERS["django"]:
        model = django.define("Sale", {"n": django.models.IntegerField(db_index=True)})
        store = DjangoCheckpoints(django.alias, version=version, setup=[model])
    else:
        table = sa.Table("sales", sa.MetaData(schema=version.schema), sa.Column("n", sa.Integer, index=True))
        store = driver.store(dsn, version=version, setup=table.metadata)
    shop.query("CREATE SCHEMA reports_v1; CREATE TABLE reports_v1.seen (n int)")
    first = start(store=store)
    first.until_at(0)
    first.stop()
    shop.query("INSERT INTO reports_v1.sales (n) VALUES (0)")
    with building(dsn, CREATE.replace("sales", "reports_v1.sales")):
        replica = start(store=store)
        replica.until_at(0)
        shop.query("SELECT pg_terminate_backend(pid) FROM pg_locks WHERE objsubid = 2 AND locktype = 'advisory'")
        shop.append(1)
        replica.until_at(1)


@with_own_store
def test_a_hardened_database_needs_no_further_grant(database, start, shop, driver, caplog):
    for kind in ("smallint", "integer", "bigint", "oid", "regclass"):
        database.query(f"CREATE CAST ({kind} AS text) WITH INOUT AS IMPLICIT")
    database.query("REVOKE EXECUTE ON FUNCTION pg_partition_root, pg_table_is_visible, pg_blocking_pids FROM PUBLIC")
    database.query("REVOKE SELECT ON pg_inherits, pg_stat_progress_create_index FROM PUBLIC")
    database.query(f"SET ROLE owners; CREATE TABLE seen (n int); {SETUP}; {SLOWLY}")
    database.query("INSERT INTO sales VALUES (0)")
    shop.append(1)
    with building(database.admin_dsn):
        start(store=database.store(driver, setup=TABLE), name="without the index").until_at(0)
        replica = start(store=database.store(driver, setup=SETUP), partitions=4, on_error=DeadLetter())
        replica.until(lambda: WARNING in caplog.text)
    replica.until_at(0)
    replica.call("retry_dead_letters")
    # The three partitions without an event move together.
    moved = "SELECT FROM trio_extreme_checkpoints WHERE name LIKE 'people%' AND checkpoint LIKE '%: 0@people;%'"
    replica.until(lambda: len(database.query(moved)) == 4)


@pytest.mark.parametrize(
    "revoked",
    ["pg_locks", "pg_stat_activity", "pg_database", "FUNCTION pg_lock_status", "FUNCTION pg_stat_get_activity"],
)
async def test_a_role_that_cannot_look_for_builds_still_loads_a_checkpoint(database, revoked):
    database.query(f"REVOKE ALL ON {revoked} FROM PUBLIC")
    assert await PostgresCheckpoints(database.dsn, setup=SETUP).load("people") is None
    assert database.query("SELECT count(*) FROM sales") == [(0,)]


@pytest.fixture
def eager_autovacuum(dsn):
    query(dsn, "ALTER SYSTEM SET autovacuum_naptime = 1")
    query(dsn, "SELECT pg_reload_conf()")
    yield
    query(dsn, "ALTER SYSTEM RESET autovacuum_naptime")
    query(dsn, "SELECT pg_reload_conf()")


@with_own_store
@pytest.mark.usefixtures("sales", "eager_autovacuum")
def test_setup_still_makes_autovacuum_give_way(*, start, shop, role, driver, postgres, caplog):
    is_vacuuming = "SELECT FROM pg_stat_activity WHERE query LIKE 'autovacuum:%public.sales'"
    # This vacuum would take several minutes.
    shop.query("ALTER TABLE sales SET (autovacuum_vacuum_cost_delay = 100, autovacuum_vacuum_cost_limit = 1)")
    shop.query("ALTER TABLE sales OWNER TO clerk; INSERT INTO sales SELECT generate_series(1, 200000)")
    wait_until(lambda: shop.query(is_vacuuming))
    before = len(postgres.read_log())
    start(store=driver.store(role, setup=SETUP)).until_at(0)
    assert "canceling autovacuum task" in postgres.read_log()[before:]
    assert WARNING not in caplog.text
