"""A partitioned listener tells a plain restart of PostgreSQL from a switchover."""

from itertools import cycle

import pytest

from tests.support.database_setups import Balancer, copy_database
from tests.support.driver_fixtures import OTHERS, settings, shop, start
from tests.support.drivers import each_driver
from tests.support.postgres import query, running_postgres
from tests.support.postgres_relay import relaying

__all__ = ["settings", "shop", "start"]

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

POOLED = f"""
    {OTHERS} AND pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 2)
    AND pid NOT IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 1)
"""  # noqa: S608 - constants
"""The sessions that have the mark of a store, but not the lock of a listener."""


@pytest.fixture
def rare_polls(monkeypatch):
    """Keep an idle listener from noticing by itself that its own session has ended."""
    monkeypatch.setattr("trio_extreme.listeners.partitions.replica._SETTLED_FACTOR", 10_000)
    monkeypatch.setattr("trio_extreme.checkpoints.sql.postgres.heartbeat._HEARTBEATS_PER_TIMEOUT", 0.1)
    monkeypatch.setattr("trio_extreme.checkpoints.sql.postgres.pool._LONGEST_IDLE", 0.1)


def settle(replica, shop):
    shop.append(1)
    replica.until_at(0)
    replica.until(lambda: not shop.query(f"SELECT {POOLED}"))


@each_driver(["own-aio", "asyncpg", "psycopg2", "django"])
@pytest.mark.usefixtures("rare_polls")
def test_a_restart_is_reported_as_a_lost_connection(start, shop, postgres, caplog):
    replica = start(partitions=2)
    settle(replica, shop)
    postgres.stop()
    postgres.start()
    shop.append(1)
    replica.until_at(1)
    assert shop.rows() == [0, 1]
    assert "is unavailable" in caplog.text
    assert "switchover" not in caplog.text


@each_driver(["own-aio"])
@pytest.mark.usefixtures("rare_polls")
def test_a_switchover_is_reported_if_both_servers_answer(*, start, shop, dsn, driver, postgres, caplog):
    with running_postgres() as other, relaying(dsn, Balancer(cycle([postgres.port]))) as balancer:
        replica = start(store=driver.store(balancer.dsn), partitions=2)
        try:
            settle(replica, shop)
            copy_database(dsn, other.dsn)
            balancer.ports = cycle([other.port])
            shop.append(1)
            replica.until_at(1)
        finally:
            replica.stop()
        assert query(other.dsn, "SELECT number FROM seen ORDER BY number") == [(0,), (1,)]
    assert shop.rows() == [0]
    assert "switchover" in caplog.text
