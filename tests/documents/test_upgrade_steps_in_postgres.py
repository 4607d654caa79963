"""Follows the manual's remedies for read models in PostgreSQL, and compares the tables with the events."""

import psycopg
import pytest

from tests.cli.shell import run
from tests.support.bridge_apis import wait_until
from tests.support.pages import read_page
from tests.support.postgres import dsn, postgres
from tests.support.versioned_service import edited
from tests.support.versions import PATIENCE, SETUP, add_role, catch_up, shop
from trio_extreme import DeadLetter, PostgresCheckpoints, blocking
from trio_extreme.testing.blocking import open_scratch_db

__all__ = ["add_role", "dsn", "postgres", "shop"]

pytestmark = pytest.mark.postgres


def run_model(shop, **options):
    catch_up(shop.listener(shop.store_in("public"), **options))


def test_a_listener_gets_all_events_once_its_impossible_checkpoint_is_removed(shop):
    shop.query("CREATE TABLE trio_extreme_checkpoints (name TEXT PRIMARY KEY, checkpoint TEXT NOT NULL)")
    shop.query(f"INSERT INTO trio_extreme_checkpoints VALUES ('reports', 'C:{2**64 - 1}/P:{2**64 - 1}@$all')")  # noqa: S608 - our own
    shop.order(3)
    assert run("listeners --yes --postgres", shop.dsn, "remove", "reports").code == 0
    run_model(shop)
    assert shop.count("public") == shop.fold()


def test_the_grant_lets_a_monitor_list_dead_letters(shop, add_role):
    def fail(event, db):
        raise KeyError

    shop.order(1)
    run_model(shop, handle=fail, on_error=DeadLetter())
    command = ["listeners --postgres", add_role("monitor"), "dead-letters", "reports"]
    shop.query("GRANT USAGE ON SCHEMA public TO monitor")
    shop.query("GRANT SELECT ON trio_extreme_checkpoints, trio_extreme_replicas TO monitor")
    run(*command).assert_fails(1, "may not read the table trio_extreme_dead_letters")
    shop.query("GRANT SELECT ON trio_extreme_dead_letters TO monitor")
    assert run(*command).values("stream", "number") == [("orders-0", 0)]


def test_the_grant_lets_a_scratch_database_copy_with_freeze(shop, add_role):
    def copy_row(connection):
        with connection.cursor().copy("COPY sales FROM STDIN (FREEZE)") as copy:
            copy.write_row(["tea"])

    def load():
        with open_scratch_db(store) as db:
            db.run(copy_row)
            return db.fetchall("TABLE sales")

    store = PostgresCheckpoints(add_role("service", is_service=True), setup=SETUP)
    shop.query("REVOKE TEMPORARY ON DATABASE postgres FROM PUBLIC")
    try:
        with pytest.raises(psycopg.Error, match="FREEZE"):
            load()
        shop.query("GRANT TEMPORARY ON DATABASE postgres TO service")
        assert load() == [("tea",)]
    finally:
        shop.query("GRANT TEMPORARY ON DATABASE postgres TO PUBLIC")


def test_versions_and_a_mailer_run_within_the_connections_of_the_formula(shop, add_role):
    def ignore(event, db):
        pass

    def has_published():
        result = run("versions --postgres", shop.dsn)
        return [len(replicas) for (replicas,) in result.values("replicas")] == [1, 1]

    (formula,) = [line for line in read_page("postgres").splitlines() if line.endswith("pool sizes)")]
    formula = edited(formula, ("\N{MULTIPLICATION SIGN}", "*"), ("pool sizes", "pools"))
    limit = eval(formula, {"replicas": 1, "listeners": 4, "pools": 1})  # noqa: S307 - our own guide
    dsn = add_role("service", is_service=True)
    shop.query(f"ALTER ROLE service CONNECTION LIMIT {limit}")
    shared = shop.store(dsn=dsn, pool_size=1)
    listeners = [
        shop.listener(shared, partitions=4),
        shop.listener(shared, ignore, name="other", partitions=4),
        shop.listener(shop.store("stock", dsn=dsn)),
        shop.listener(PostgresCheckpoints(dsn), ignore, name="mailer"),
    ]
    with blocking.fail_after(PATIENCE), blocking.run_listeners(*listeners):
        wait_until(has_published)
        shop.order(20)
        wait_until(lambda: shop.count("reports_v1") == shop.count("stock_v1") == shop.fold())
        wait_until(lambda: len(shop.query("SELECT FROM pg_stat_activity WHERE usename = 'service'")) == limit)
