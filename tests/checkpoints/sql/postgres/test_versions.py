"""`PostgresCheckpoints(version=…)`: what the store creates, what its connections see, and what it warns about."""

import pickle
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from tests.support.bridge_apis import wait_until
from tests.support.helpers import warnings_in
from tests.support.versions import SETUP, add_role, catch_up, shop
from trio_extreme import DeadLetter, InvalidArgument, PostgresCheckpoints, ReadModelVersion, blocking
from trio_extreme.testing.blocking import open_scratch_db

__all__ = ["add_role", "shop"]

pytestmark = pytest.mark.postgres

each_shape = pytest.mark.parametrize("options", [{}, {"batch": 500}, {"partitions": 2}], ids=str)


@pytest.mark.parametrize("event_store_options", [{"version": "22.10"}, {"version": "26.1"}], ids=["tcp", "grpc"])
def test_each_version_has_its_own_rows_and_a_deploy_logs_no_warning(shop, add_role, caplog):
    service = add_role("service", is_service=True)
    for number in "121":
        shop.order(3)
        shop.build(number=number, dsn=service)
        assert shop.count(f"reports_v{number}") == shop.fold()
    assert (shop.schemas(), shop.objects_in_public(), warnings_in(caplog)) == (["reports_v1", "reports_v2"], [], [])


def test_a_new_version_has_the_mark_of_format_1(shop):
    shop.build()
    mark = shop.query("SELECT obj_description('reports_v1.trio_extreme_checkpoints'::regclass)")
    assert mark == [("trio_extreme read model version, format 1: reports_v1",)]


def test_a_store_moves_between_a_schema_and_its_version_without_a_rebuild(shop):
    for store in [shop.store_in("reports_v1"), shop.store(), shop.store_in("reports_v1")]:
        shop.order(2)
        catch_up(listener := shop.listener(store))
        assert (listener.status.handled, shop.count("reports_v1")) == (2, shop.fold())


def test_wrong_arguments_are_rejected(dsn):
    with pytest.raises(InvalidArgument, match="schema must be None, because the version is the schema, not 'b'"):
        PostgresCheckpoints(dsn, version=ReadModelVersion("a", "1"), schema="b")
    with pytest.raises(InvalidArgument, match="version must be None or a ReadModelVersion, not '1'"):
        PostgresCheckpoints(dsn, version="1")


@pytest.mark.parametrize("number", "12")
def test_a_version_on_the_search_path_is_rejected(shop, number):
    with pytest.raises(InvalidArgument, match=f"has the version reports_v{number}, so a store without a version"):
        shop.build(dsn=f"{shop.dsn}?options=-csearch_path%3Dpublic,reports_v{number}")
    assert shop.schemas() == []
    shop.build(dsn=f"{shop.dsn}?options=-csearch_path%3Dapi_v1")


@each_shape
def test_a_handler_cannot_reach_an_old_table_that_setup_lacks(shop, options):
    shop.query(SETUP)
    shop.order(1)
    catch_up(listener := shop.listener(shop.store(setup=""), on_error=DeadLetter(), **options))
    assert (len(listener.dead_letters()), shop.count("public")) == (1, {})


@each_shape
def test_configure_can_extend_the_search_path(shop, options):
    def add_through_function(event, db):
        db.execute("INSERT INTO sales VALUES (same(%s))", [event.json()["item"]])

    shop.query("CREATE SCHEMA shared; CREATE FUNCTION shared.same(item text) RETURNS text RETURN item")
    shop.order(5)
    store = shop.store(setup=SETUP, configure="SET search_path = reports_v1, shared")
    catch_up(shop.listener(store, add_through_function, **options))
    assert shop.count("reports_v1") == shop.fold()


def test_of_replicas_that_start_together_one_warns_of_an_old_table(shop, caplog):
    shop.query(f"{SETUP}; CREATE TABLE totals (); CREATE SCHEMA hidden; CREATE TABLE hidden.sales ()")
    shop.order(3)
    with ThreadPoolExecutor(6) as threads:
        list(threads.map(lambda _: shop.build(), range(6)))
    (warning,) = warnings_in(caplog)
    assert "the new version reports_v1 has its own table in place of public.sales. " in warning
    assert (shop.count("reports_v1"), shop.count("public")) == (shop.fold(), {})


def test_a_version_starts_although_another_schema_has_its_checkpoint(shop):
    shop.order(1)
    catch_up(shop.listener(shop.store_in("public")))
    shop.build()
    assert len(shop.query("TABLE reports_v1.trio_extreme_checkpoints")) == 1


def test_partitions_stay_in_the_version_after_the_server_has_ended_their_sessions(shop):
    shop.query(SETUP)
    shop.order(10)
    listener = shop.listener(shop.store(pool_size=2), partitions=4)
    with blocking.run_listeners(listener):
        listener.catch_up()
        others = "backend_type = 'client backend' AND pid <> pg_backend_pid()"
        shop.query(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others}")  # noqa: S608 - ours
        shop.order(10)
        wait_until(lambda: shop.count("reports_v1") == shop.fold())
    assert shop.count("public") == {}


@pytest.mark.parametrize("models", [5, pytest.param(20, marks=pytest.mark.long)])
def test_each_model_has_its_own_version_and_one_connection(shop, models):
    def listeners(numbers):
        stores = [shop.store(f"model{index}", number) for index, number in enumerate(numbers)]
        return [shop.listener(store, name=f"model{index}") for index, store in enumerate(stores)]

    shop.order(3)
    catch_up(*listeners("1" * models))
    changed = listeners("2" + "1" * (models - 1))
    with blocking.run_listeners(*changed):
        changed[0].catch_up()
        others = "SELECT FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
        wait_until(lambda: len(shop.query(others)) == models + 1)
    assert [each.status.handled for each in changed] == [3] + [0] * (models - 1)
    assert [shop.count(schema) for schema in shop.schemas()] == [shop.fold()] * (models + 1)


def test_a_pickled_store_keeps_its_version(shop):
    shop.query(SETUP)
    shop.order(1)
    store = pickle.loads(pickle.dumps(shop.store(setup="")))  # noqa: S301 - our own pickle
    with pytest.raises(psycopg.errors.UndefinedTable):
        catch_up(shop.listener(store))


def test_a_scratch_database_sees_what_a_handler_sees_and_leaves_the_version_alone(shop):
    def run(statement):
        with open_scratch_db(shop.store()) as db:
            db.execute("INSERT INTO sales VALUES ('scratch')")
            return db.fetchall(statement)

    shop.query("CREATE TABLE totals (n int)")
    assert (run("TABLE sales"), shop.schemas()) == ([("scratch",)], [])
    shop.order(2)
    shop.build()
    assert (run("TABLE sales"), run("TABLE public.totals")) == ([("scratch",)], [])
    assert shop.count("reports_v1") == shop.fold()
    with pytest.raises(psycopg.errors.UndefinedTable):
        run("TABLE totals")
