"""Fixtures for the tests of the drivers: a server, the database of a read model, and replicas that connect them."""

from functools import partial

import pytest

from tests.support.drivers import replicas
from tests.support.helpers import new_events
from tests.support.postgres import PASSWORD, query
from tests.support.read_models import ROWS, SETUP
from trio_extreme import ListenerState, Park, blocking
from trio_extreme.testing.threaded import serve_event_store

PARK = Park("parked")
OTHERS = "FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
LOCKS = "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 1"
OFFLINE, LIVE, WAITING = ListenerState.OFFLINE, ListenerState.LIVE, ListenerState.WAITING


class Shop:
    """The server of events, and the database of the read model."""

    def __init__(self, conn, dsn):
        self.query = partial(query, dsn)
        self._conn = conn

    def append(self, count):
        self._conn.append("people", new_events(count))

    def rows(self):
        return [number for (number,) in self.query(ROWS)]

    def parked(self):
        return [event.number for event in self._conn.read_stream("parked", missing_ok=True)]


@pytest.fixture
def settings(monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.runners.runner.DATABASE_DELAY", 0.05)
    monkeypatch.setattr("trio_extreme.listeners.transactions._WATCH_INTERVAL", 0.1)
    with serve_event_store(version="4.1.1") as serving:
        yield serving.settings


@pytest.fixture
def shop(settings, dsn):
    query(dsn, SETUP)
    with blocking.open_connection(settings) as conn:
        yield Shop(conn, dsn)


@pytest.fixture
def start(driver, settings, shop, dsn):
    with replicas(driver, settings, dsn) as start_replica:
        yield start_replica


@pytest.fixture
def role(shop, dsn):
    """The address of an ordinary role, whose password is `first`."""
    shop.query("CREATE ROLE clerk LOGIN PASSWORD 'first'; GRANT ALL ON SCHEMA public TO clerk")
    shop.query("GRANT ALL ON seen TO clerk")
    yield dsn.replace(f"tester:{PASSWORD}", "clerk:first")
    shop.query(f"SELECT pg_terminate_backend(pid, 10000) {OTHERS}")
    shop.query("DROP OWNED BY clerk; DROP ROLE clerk")
