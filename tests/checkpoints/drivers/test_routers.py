"""Programs that send their reads to a replica: Django's routers, and SQLAlchemy's `get_bind`."""

from collections import Counter
from contextvars import ContextVar
from functools import cache
from unittest import mock

import pytest
from sqlalchemy import Connection, NullPool, func, orm, select

from tests.checkpoints.orm import Seen, plain, sessions_of
from tests.support.bridge_apis import in_thread
from tests.support.driver_fixtures import settings, shop, start
from tests.support.drivers import DRIVERS, each_driver
from trio_extreme.checkpoints.django import DjangoCheckpoints
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints

__all__ = ["settings", "shop", "start"]

pytestmark = pytest.mark.postgres
with_django = each_driver(["django"])


@cache
def sales_model():
    from django.db import models  # noqa: PLC0415 - only its tests should load it

    class Sales(models.Model):  # noqa: DJ008 - nothing prints it
        id = models.IntegerField(primary_key=True)
        many = models.IntegerField()

        class Meta:
            app_label = "routed"
            db_table = "sales"

    return Sales


class Router:
    def __init__(self, primary, replica):
        self.primary = primary
        self.replica = replica
        self.calls = Counter()

    def db_for_read(self, model, **hints):
        self.calls["read"] += 1
        return self.replica

    def db_for_write(self, model, **hints):
        self.calls["write"] += 1
        return self.primary


class RepairedRouter(Router):
    def db_for_read(self, model, **hints):
        from django.db import connections  # noqa: PLC0415 - as above

        self.calls["read"] += 1
        if connections[self.primary].in_atomic_block:
            return self.primary
        return self.replica


class ReadOnlyRouter(Router):
    def db_for_write(self, model, **hints):
        self.calls["write"] += 1
        raise PermissionError


class OtherDatabaseRouter(Router):
    def db_for_write(self, model, **hints):
        self.calls["write"] += 1
        return self.replica


class PinningRouter(Router):
    """Reads from the primary after a write."""

    has_written = ContextVar("has_written", default=False)

    def db_for_read(self, model, **hints):
        self.calls["pinned"] += self.has_written.get()
        return self.replica

    def db_for_write(self, model, **hints):
        self.has_written.set(True)
        return self.primary


async def count(event, db):
    sales = sales_model().objects.get(pk=1)
    sales.many += 1
    sales.save()


async def read(event, db):
    sales_model().objects.get(pk=1)


@pytest.fixture
def run(start, shop, dsn):
    """A function that handles five events with a router of some class, and returns that router."""
    from django.test import override_settings  # noqa: PLC0415 - as above

    def run_with(kind, handle, **options):
        router = kind(DRIVERS["django"].alias(dsn), DRIVERS["django"].alias(dsn))
        with override_settings(DATABASE_ROUTERS=[router]):
            replica = start(handle, store=DjangoCheckpoints(router.primary), **options)
            replica.until_at(4)
            replica.stop()
        return router

    shop.query("CREATE TABLE sales AS SELECT 1 AS id, 0 AS many")
    shop.append(5)
    return run_with


@with_django
@pytest.mark.parametrize("options", [{"batch": 100}, {"batch": 100, "partitions": 2}], ids=str)
def test_a_handler_reads_inside_its_transaction_although_the_router_chooses_a_replica(driver, run, shop, options):
    run(Router, count, **options)
    assert shop.query("SELECT many FROM sales") == [(5,)]


@with_django
def test_another_thread_reads_from_the_replica_while_a_handler_runs(driver, run):
    async def handle(event, db):
        aliases.add(in_thread(lambda: sales_model().objects.db).result())

    aliases = set()
    assert {run(Router, handle).replica} == aliases


@with_django
def test_a_router_that_stays_in_the_transaction_gets_no_further_question(driver, run, shop, caplog):
    router = run(RepairedRouter, count, batch=100)
    assert (shop.query("SELECT many FROM sales"), caplog.messages) == ([(5,)], [])
    assert router.calls == {"read": 5, "write": 5}


@with_django
@pytest.mark.parametrize("kind", [ReadOnlyRouter, OtherDatabaseRouter])
def test_a_model_of_another_database_is_read_from_there(driver, run, kind):
    async def handle(event, db):
        aliases.add(sales_model().objects.db)

    aliases = set()
    assert {run(kind, handle).replica} == aliases


@with_django
def test_the_stores_question_does_not_count_as_a_write(driver, run):
    async def read_twice(event, db):
        await read(event, db)
        await read(event, db)

    assert run(PinningRouter, read_twice).calls["pinned"] == 0


@with_django
def test_a_read_after_the_commit_goes_to_the_replica(driver, run):
    async def handle(event, db):
        db.on_commit(lambda: aliases.add(sales_model().objects.db))

    aliases = set()
    assert {run(Router, handle).replica} == aliases


@with_django
def test_a_mock_in_the_place_of_djangos_function_gets_the_calls(driver, run):
    from django.db import router  # noqa: PLC0415 - as above

    with mock.patch.object(router, "db_for_read", side_effect=lambda _: router.routers[0].primary) as db_for_read:
        run(Router, read)
    assert db_for_read.call_count == 5


@each_driver(["asyncpg", "psycopg"])
@pytest.mark.parametrize("is_repaired", [False, True])
def test_get_bind_stays_in_the_transaction_if_it_returns_the_sessions_connection(driver, start, shop, dsn, is_repaired):
    class Routing(orm.Session):
        def get_bind(self, mapper=None, clause=None, **options):
            if is_repaired and isinstance(self.bind, Connection):
                return self.bind
            engine = replica if clause is not None and clause.is_select else primary
            return getattr(engine, "sync_engine", engine)

    def handle(number, db):
        db.add(Seen(number=number))
        db.flush()
        counts.append(db.scalar(select(func.count()).select_from(Seen)))

    primary = driver.engine(dsn, poolclass=NullPool)
    replica = driver.engine(dsn, poolclass=NullPool)
    counts = []
    shop.append(1)
    start(plain(driver, handle), store=SqlAlchemyCheckpoints(sessions_of(driver, primary, Routing))).until_at(0)
    assert counts == [1 if is_repaired else 0]
