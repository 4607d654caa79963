"""A handler's other connections are managed as between two requests."""

import pytest

from tests.checkpoints.drivers import each_driver, inserting
from tests.checkpoints.test_drivers import LOCKS, OTHERS, PARK, settings, shop, start
from tests.faces.using import wait_until
from trio_extreme import STOP, blocking
from trio_extreme.checkpoints.django import DjangoCheckpoints

__all__ = ["settings", "shop", "start"]

pytestmark = [pytest.mark.postgres, each_driver(["django"])]


def select(alias, sql="SELECT pg_backend_pid()"):
    from django.db import connections  # noqa: PLC0415 - the README's tests do not install it

    with connections[alias].cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]


@pytest.mark.parametrize(
    "options", [{}, {"CONN_MAX_AGE": None}, {"CONN_MAX_AGE": 60, "CONN_HEALTH_CHECKS": True}], ids=str
)
def test_a_second_alias_recovers_after_a_restart(driver, start, shop, dsn, postgres, *, options):
    from django.db import connections  # noqa: PLC0415 - as above

    async def handle(event, db):
        select(second)
        await inserting(driver)(event, db)
        if event.number == 20:
            connections[second].close()

    second = driver.alias(dsn, **options)
    shop.append(1)
    replica = start(handle, on_error=PARK)
    replica.until_at(0)
    postgres.stop()
    postgres.start()
    shop.append(20)
    replica.until_at(20)
    assert (shop.rows(), shop.parked()) == (list(range(21)), [])


@pytest.mark.parametrize("partitions", [None, 3])
def test_no_other_connection_stays_open_by_default(driver, start, shop, dsn, partitions):
    async def handle(event, db):
        select(second)
        db.on_commit(lambda: rows.append(select(db.alias, f"SELECT count(*) FROM seen WHERE number = {event.number}")))  # noqa: S608
        await inserting(driver)(event, db)

    second, rows = driver.alias(dsn), []
    shop.append(6)
    replica = start(handle, partitions=partitions)
    replica.until_at(5)
    replica.stop()
    wait_until(lambda: not shop.query(f"SELECT {OTHERS}"))
    assert rows == [1] * 6


@pytest.mark.parametrize("way", ["close_old_connections", "close_all", "request_finished"])
def test_a_handler_may_close_connections_itself(driver, start, shop, way, caplog):
    from django import db as django_db  # noqa: PLC0415 - as above
    from django.core import signals  # noqa: PLC0415 - as above

    close = {
        "close_old_connections": django_db.close_old_connections,
        "close_all": django_db.connections.close_all,
        "request_finished": lambda: signals.request_finished.send(None),
    }[way]

    async def handle(event, db):
        close()
        await inserting(driver)(event, db)
        db.on_commit(close)
        close()
        locks.update(shop.query(LOCKS))

    locks = set()
    shop.append(3)
    start(handle).until_at(2)
    assert (shop.rows(), len(locks), caplog.text) == ([0, 1, 2], 1, "")


def test_a_transaction_that_the_caller_has_open_is_left_alone(driver, settings, shop, dsn):
    from django.db import connections, transaction  # noqa: PLC0415 - as above

    def handle(event, db):
        pids.append(select(second))
        return STOP if event.number else None

    store, second, pids = DjangoCheckpoints(driver.alias(dsn)), driver.alias(dsn), []
    shop.append(2)
    with blocking.open_connection(settings) as conn, transaction.atomic(second):
        blocking.Listener(conn, "people", handle, checkpoints=store).run()
        assert pids == [select(second)] * 2
    connections[second].close()


def test_a_robust_function_only_logs_and_another_ends_those_of_its_own_event(driver, start, shop):
    def fail():
        raise OSError

    async def handle(event, db):
        db.on_commit(fail, robust=event.number != 2)
        db.on_commit(lambda: sent.append(event.number))

    sent = []
    shop.append(5)
    replica = start(handle, batch=9)
    assert isinstance(replica.until_failed().__cause__, OSError)
    assert sent == [number for number in range(replica.status.place + 1) if number != 2]
