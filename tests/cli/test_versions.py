"""`trio-extreme versions` never drops what is not a version, what a store is connected to, or what others use."""

import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import psycopg
import pytest
import trio

from tests.cli.shell import run, run_on_terminal
from tests.support.bridge_apis import wait_until
from tests.support.postgres import PASSWORD, dsn, find_programs, postgres
from tests.support.versions import ITEMS, add_role, catch_up, shop
from trio_extreme import blocking

__all__ = ["add_role", "dsn", "postgres", "shop"]

pytestmark = pytest.mark.postgres

WAITING = "SELECT FROM pg_locks WHERE NOT granted"


def listed(dsn):
    """Return whether each version runs."""
    return {name: bool(replicas) for name, replicas in run("versions --postgres", dsn).values("version", "replicas")}


def drop(dsn, *names):
    return run("versions drop --yes --postgres", dsn, *names)


def assert_kept(shop, name, *texts, dsn=None):
    before = shop.schemas()
    result = drop(dsn or shop.dsn, name)
    result.assert_fails(1, *texts)
    assert (shop.schemas(), PASSWORD in result.err) == (before, False)
    return result


def assert_dropped(shop, *names):
    assert drop(shop.dsn, *names).values("version", "result") == [(name, "dropped") for name in names]
    assert not set(names) & set(shop.schemas())


@contextmanager
def connected(block):
    """Keep a store's block open in another thread, because a command needs the main thread."""

    async def stay():
        async with block:
            is_open.set()
            await trio.to_thread.run_sync(is_over.wait)

    is_open = Event()
    is_over = Event()
    with ThreadPoolExecutor() as threads:
        staying = threads.submit(trio.run, stay)
        try:
            wait_until(lambda: is_open.is_set() or staying.done())
            yield
        finally:
            is_over.set()
        staying.result()


def test_the_idle_versions_are_dropped_and_the_running_one_is_kept(shop):
    assert (listed(shop.dsn), run("versions --postgres", shop.dsn).err) == ({}, "there are no versions to list\n")
    shop.order(3)
    for number in ["1", "10"]:
        shop.build(number=number)
    with blocking.run_listeners(listener := shop.listener(shop.store(number="2"))):
        wait_until(lambda: listed(shop.dsn) == {"reports_v1": False, "reports_v10": False, "reports_v2": True})
        table = run_on_terminal("versions --postgres", shop.dsn).out
        assert re.search(r"VERSION +REPLICAS +USED BY\s+reports_v1 +idle +-\s.*reports_v2 +\S+:\d+", table, re.DOTALL)
        # A long query shows that the running version is not locked.
        with psycopg.connect(shop.dsn) as reader:
            reader.execute("TABLE reports_v2.sales")
            result = drop(shop.dsn, "reports_v2", "reports_v1", "reports_v10", "reports_v1")
        assert [line["version"] for line in result.json_lines(1)] == ["reports_v1", "reports_v10"]
        assert "reports_v2 was not dropped, because it runs in " in result.err
        shop.order(3)
        listener.catch_up()
    assert (shop.schemas(), shop.count("reports_v2")) == (["reports_v2"], shop.fold())


def test_a_drop_needs_a_confirmation(shop):
    shop.build()
    for words in ["drop reports_v1", "drop --yes", "list reports_v1", "--yes", "reports_v1"]:
        run(f"versions {words} --postgres", shop.dsn).assert_fails(2)
    assert run_on_terminal("versions drop reports_v1 --postgres", shop.dsn, typed="n\n").code != 0
    assert shop.schemas() == ["reports_v1"]
    assert run_on_terminal("versions drop reports_v1 --postgres", shop.dsn, typed="y\n").code == 0
    assert shop.schemas() == []


@pytest.mark.parametrize("wrong", ["reports_v9", "public", f"postgresql://shop:{PASSWORD}@db/shop"], ids=range(3))
def test_with_an_unknown_name_nothing_is_dropped(shop, wrong):
    shop.build()
    catch_up(shop.listener(shop.store_in("public")))
    result = drop(shop.dsn, "reports_v1", wrong)
    result.assert_fails(1, "has no version", "nothing was changed")
    assert (shop.schemas(), PASSWORD in result.err) == (["reports_v1"], False)


def test_a_schema_that_is_only_named_like_a_version_is_kept(shop):
    schemas = ["api_v1", "api_v2", "api_v3"]
    for schema in schemas:
        shop.query(f"CREATE SCHEMA {schema}; CREATE TABLE {schema}.invoices ()")
    catch_up(shop.listener(shop.store_in("api_v2")))
    # Not even a store whose version has that name by accident makes the schema a version.
    shop.build("api", "2")
    shop.build("api", "3")
    shop.build()
    shop.query("ALTER SCHEMA reports_v1 RENAME TO audit_v1")
    for schema in [*schemas, "audit_v1"]:
        assert_kept(shop, schema)
    assert listed(shop.dsn) == {}


@pytest.mark.parametrize("schema", ["reports_v1", "reports_v2027-01-04T0930", "it's %s_v1\"; --"])
def test_a_schema_that_was_named_by_hand_is_dropped_after_the_statement_that_the_command_prints(shop, schema):
    catch_up(shop.listener(shop.store_in(schema)))
    result = assert_kept(shop, schema, "no store with version= has created it")
    shop.query(re.search("COMMENT ON .*", result.err)[0])
    assert_dropped(shop, schema)


def test_an_empty_schema_becomes_a_version_and_a_dump_keeps_that(shop):
    shop.query(
        "CREATE SCHEMA reports_v1; ALTER DEFAULT PRIVILEGES IN SCHEMA reports_v1 GRANT SELECT ON TABLES TO PUBLIC"
    )
    shop.build()
    dump = subprocess.check_output([find_programs() / "pg_dump", "-n", "reports_v1", shop.dsn])
    assert_dropped(shop, "reports_v1")
    restore = [find_programs() / "psql", "-v", "ON_ERROR_STOP=1", shop.dsn]
    subprocess.run(restore, input=dump, capture_output=True, check=True)
    assert listed(shop.dsn) == {"reports_v1": False}


TABLES = """
    CREATE TYPE size AS ENUM ('small');
    CREATE TABLE sales (id serial PRIMARY KEY, item TEXT REFERENCES public.items, size size);
    CREATE VIEW own AS TABLE sales;
    CREATE MATERIALIZED VIEW kept AS TABLE sales;
    CREATE TABLE days (n int PRIMARY KEY) PARTITION BY RANGE (n);
    CREATE TABLE early PARTITION OF days FOR VALUES FROM (0) TO (10);
    CREATE TABLE loose (n int);
    CREATE FUNCTION one() RETURNS int RETURN 1
"""
OUTSIDERS = [
    ("VIEW", "AS TABLE reports_v1.own"),
    ("MATERIALIZED VIEW", "AS TABLE reports_v1.sales"),
    ("TABLE", "(n int REFERENCES reports_v1.sales)"),
    ("TABLE", "(n int REFERENCES reports_v1.days)"),
    ("TABLE", "(s reports_v1.size[])"),
    ("TABLE", "(n int DEFAULT reports_v1.one())"),
    ("TABLE", "PARTITION OF reports_v1.days DEFAULT"),
    ("TABLE", "() INHERITS (reports_v1.sales)"),
    ("TABLE", "(n int) PARTITION BY RANGE (n); ALTER TABLE theirs ATTACH PARTITION reports_v1.loose DEFAULT"),
]


@pytest.fixture
def large_version(shop):
    """The version `reports_v1`, with many kinds of objects."""
    shop.query(f"CREATE TABLE items (item TEXT PRIMARY KEY); INSERT INTO items SELECT unnest(ARRAY{ITEMS})")
    shop.build(setup="")
    shop.query(f"SET search_path = reports_v1; {TABLES}")


def test_a_version_that_an_outside_object_uses_is_kept(shop, large_version):
    for kind, definition in OUTSIDERS:
        shop.query(f"CREATE {kind} theirs {definition}")
        assert_kept(shop, "reports_v1", "it is used by", "theirs")
        assert "theirs" in run("versions --postgres", shop.dsn).json()["used_by"][0]
        shop.query(f"DROP {kind} theirs")
    assert_dropped(shop, "reports_v1")
    assert len(shop.query("TABLE items")) == len(ITEMS)


def test_a_drop_gives_up_behind_a_long_query_of_a_business_table(shop, large_version):
    with psycopg.connect(shop.dsn) as reader:
        reader.execute("TABLE items")
        assert_kept(shop, "reports_v1", "lock timeout")
    assert_dropped(shop, "reports_v1")


@pytest.mark.parametrize("source", ["sales", "own", "kept"])
def test_a_view_that_is_committed_during_the_drop_is_kept(shop, large_version, source):
    def commit_when_awaited():
        wait_until(lambda: shop.query(WAITING))
        publisher.commit()

    with ThreadPoolExecutor() as threads, psycopg.connect(shop.dsn) as publisher:
        publisher.execute(f"CREATE VIEW late AS TABLE reports_v1.{source}")
        committing = threads.submit(commit_when_awaited)
        assert_kept(shop, "reports_v1", "it is used by view late")
        committing.result()


@pytest.mark.parametrize(
    ("has_version", "method", "name", "reason"),
    [
        (True, "stand_by", "reports", "a store is connected to it"),
        (True, "hold", "another", "a store is connected to it"),
        (False, "hold", "reports", "listener 'reports' runs"),
    ],
)
def test_a_store_without_a_status_prevents_a_drop(shop, has_version, method, name, reason):
    shop.order(1)
    shop.build()
    store = shop.store() if has_version else shop.store_in("reports_v1")
    with connected(getattr(store, method)(name)):
        assert_kept(shop, "reports_v1", reason)
    wait_until(lambda: not shop.query("SELECT FROM pg_locks WHERE locktype = 'advisory'"))
    assert_dropped(shop, "reports_v1")


def test_the_status_of_a_killed_replica_prevents_a_drop_for_30_seconds(shop):
    with blocking.run_listeners(shop.listener()):
        wait_until(lambda: listed(shop.dsn)["reports_v1"])
        shop.query("CREATE TABLE status AS TABLE reports_v1.trio_extreme_replicas")
    shop.query("INSERT INTO reports_v1.trio_extreme_replicas TABLE status")
    assert_kept(shop, "reports_v1", "it runs in", "for 30 s")
    shop.query("UPDATE reports_v1.trio_extreme_replicas SET updated = updated - 30")
    assert_dropped(shop, "reports_v1")


def test_a_replica_that_starts_during_the_drop_builds_the_version_again(shop):
    def start_replica():
        wait_until(lambda: shop.query(WAITING))
        building = threads.submit(shop.build)
        wait_until(lambda: len(shop.query(WAITING)) == 2)
        reader.rollback()
        building.result()

    shop.order(5)
    shop.build()
    with ThreadPoolExecutor(2) as threads, psycopg.connect(shop.dsn) as reader:
        reader.execute("TABLE reports_v1.sales")
        starting = threads.submit(start_replica)
        assert drop(shop.dsn, "reports_v1").code == 0
        starting.result()
    assert shop.count("reports_v1") == shop.fold()


def test_a_role_sees_and_drops_only_its_own_versions(shop, add_role):
    service = add_role("service", is_service=True)
    monitor = add_role("monitor")
    shop.build("foreign")
    shop.build(dsn=service)
    shop.query(
        "GRANT USAGE ON SCHEMA reports_v1 TO monitor; GRANT SELECT ON reports_v1.trio_extreme_checkpoints TO monitor"
    )
    shop.query("CREATE TABLE IF NOT EXISTS reports_v1.trio_extreme_replicas (id TEXT, updated FLOAT, status TEXT)")
    shop.query("GRANT ALL ON reports_v1.trio_extreme_replicas TO service")
    result = run("versions --postgres", monitor)
    assert (result.code, result.out, "foreign_v1 is not listed" in result.err) == (0, "", True)
    shop.query(re.search("GRANT SELECT ON .* TO ", result.err)[0] + "monitor")
    assert listed(monitor) == listed(service) == {"reports_v1": False}
    assert_kept(shop, "reports_v1", "permission denied", dsn=monitor)
    assert_kept(shop, "foreign_v1", "permission denied", dsn=service)
    assert (drop(service, "reports_v1").code, shop.schemas()) == (0, ["foreign_v1"])
