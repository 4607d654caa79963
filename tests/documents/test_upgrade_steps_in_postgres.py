"""Follows the upgrade steps for read models in PostgreSQL, and compares the tables with the events.

test_versions_of_0_9.py moves a mailer's checkpoint, and tests/checkpoints/test_mysql.py has the step for MySQL.
"""

from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from tests.bridge.using import wait_until
from tests.cli.shell import run
from tests.documents.pages import read_page
from tests.documents.releasing import _environment, release
from tests.documents.upgrade_steps import code_in_step
from tests.documents.versioned import FORMER_DJANGO, block_with, edited
from tests.support.postgres import dsn, postgres
from tests.support.versions import ITEMS, PATIENCE, SETUP, add_role, catch_up, shop
from trio_extreme import DeadLetter, PostgresCheckpoints, blocking
from trio_extreme.testing.blocking import open_scratch_db

__all__ = ["_environment", "add_role", "dsn", "postgres", "release", "shop"]

pytestmark = pytest.mark.postgres


def run_model(shop, **options):
    catch_up(shop.listener(shop.store_in("public"), **options))


@pytest.mark.long
def test_workers_get_their_own_rows_once_the_former_recipe_closes_the_pool(release, shop):
    call, _ = code_in_step('`"pool": True`')
    files = FORMER_DJANGO | {"reports/models.py": f"{FORMER_DJANGO['reports/models.py']}    {call}\n"}
    shop.order(20)
    with release(files, "1").build().replica() as ask, ThreadPoolExecutor(4) as threads:
        answers = threads.map(lambda item: [ask(f"/sales/{item}") for _ in range(25)], ITEMS)
        assert list(answers) == [[{item: shop.fold()[item]}] * 25 for item in ITEMS]


def test_the_checkpoints_of_the_former_django_example_are_taken_over(shop):
    shop.order(3)
    run_model(shop)
    shop.query("CREATE TABLE shop_checkpoint AS SELECT name, checkpoint AS text FROM trio_extreme_checkpoints")
    shop.query("DROP TABLE trio_extreme_checkpoints")
    _, column, *_ = code_in_step("You copied a checkpoint store")
    selection = ("checkpoint FROM checkpoints WHERE checkpoint", f"{column} FROM shop_checkpoint WHERE {column}")
    shop.query(
        edited(block_with("FROM checkpoints", "sql", "other-stores"), selection, ("DROP TABLE checkpoints;", ""))
    )
    shop.order(3)
    run_model(shop)
    assert shop.count("public") == shop.fold()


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
    (privilege,) = code_in_step("may not read `trio_extreme_dead_letters`")
    shop.query(f"GRANT {privilege} ON trio_extreme_dead_letters TO monitor")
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
