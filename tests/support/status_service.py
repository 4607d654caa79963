"""A service whose listeners publish their statuses, with each store and driver."""

import inspect
import json
import time
from contextlib import asynccontextmanager, suppress
from functools import partial, wraps

import psycopg
import pytest

from tests.support.bridge_apis import until
from tests.support.driver_fixtures import OTHERS
from tests.support.drivers import Alchemy, Django, each_driver, handlers_of
from tests.support.helpers import ignore
from tests.support.postgres import query
from trio_extreme import PostgresCheckpoints, ReadModelVersion
from trio_extreme.checkpoints.django import DjangoCheckpoints
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints
from trio_extreme.checkpoints.status_session import SharedStatusWriter
from trio_extreme.listeners.service import publishing

TABLE = "trio_extreme_replicas"
NEVER = 3600
each_store = each_driver(["own-aio", "asyncpg", "django"])
one_store = each_driver(["own-blocking"])


class Service:
    """Makes stores and listeners for one driver, and reads what they publish."""

    def __init__(self, driver, settings, dsn, caplog):
        self.driver = driver
        self.face = driver.face
        self.dsn = dsn
        self.query = partial(query, dsn)
        self.settings = settings
        self.conn = None
        self.listeners = {}
        #: The number of times that a session has looked at its tables to write a status.
        self.attempts = 0
        self._caplog = caplog

    def login(self, dsn=None):
        """Return a function that makes stores with one connection string, engine or alias."""
        dsn = dsn or self.dsn
        if isinstance(self.driver, Alchemy):
            return partial(SqlAlchemyCheckpoints, self.engine(dsn))
        if isinstance(self.driver, Django):
            return partial(DjangoCheckpoints, self.driver.alias(dsn))
        return partial(PostgresCheckpoints, dsn)

    def engine(self, dsn):
        from sqlalchemy import NullPool  # noqa: PLC0415 - optional

        return self.driver.engine(dsn, poolclass=NullPool)

    def versions(self, names, dsn=None):
        make = self.login(dsn)
        return {name: make(version=ReadModelVersion(name, "1")) for name in names}

    @asynccontextmanager
    async def running(self, stores, handlers=None):
        """Run a listener for each store, which has the store's key as its name."""
        module = self.face.module
        listeners = {}
        for name, store in stores.items():
            handle = handlers_of(self.driver, (handlers or {}).get(name, ignore))
            listeners[name] = module.Listener(self.conn, "people", handle, checkpoints=store, name=name, standby=True)
        self.listeners |= listeners
        async with self.face.block(module.run_listeners(*listeners.values())):
            yield

    async def pause(self, names):
        for name in names:
            await self.face.do(self.listeners[name].pause())

    def shown_in(self, schema, dsn=None):
        with suppress(psycopg.errors.UndefinedTable):
            rows = query(dsn or self.dsn, f'SELECT status FROM "{schema}".{TABLE}')  # noqa: S608 - our own table
            reports = [each for (row,) in rows for each in json.loads(row)["listeners"]]
            return sorted(f"{each['name']} {each['state']}" for each in reports)
        return []

    def shown(self, names):
        return [each for name in names for each in self.shown_in(f"{name}_v1")]

    async def until(self, condition):
        deadline = time.monotonic() + 60
        while not condition():
            assert time.monotonic() < deadline, f"the condition never came true; warnings: {self.warnings}"
            await self.face.sleep(0.02)

    async def until_all(self, names, state):
        for name in names:
            await self.until(lambda name=name: self.shown([name]) == [f"{name} {state}"])

    async def until_attempts(self, further):
        wanted = self.attempts + further
        await until(self.face, lambda: self.attempts >= wanted)

    def sessions(self):
        return len(self.query(f"SELECT {OTHERS}"))

    @property
    def warnings(self):
        return [message for message in self._caplog.messages if message.startswith("run_listeners()")]


@pytest.fixture
def service(driver, settings, dsn, caplog, monkeypatch):
    async def write(writer, texts, original=SharedStatusWriter.write):
        try:
            return await original(writer, texts)
        finally:
            service.attempts += 1

    service = Service(driver, settings, dsn, caplog)
    monkeypatch.setattr(SharedStatusWriter, "write", write)
    monkeypatch.setattr(publishing, "_AFTER_CHANGE", 0.05)
    # No test may pass through a later retry, unless it asks for one.
    monkeypatch.setattr(publishing, "INTERVAL", NEVER)
    # A busy machine must not leave rows behind. The tests count round trips instead.
    monkeypatch.setattr(publishing, "_LEAVING_TIME", 20)
    return service


def in_its_api(test):
    """Run an async test under asyncio or as blocking code, as its driver needs."""

    @wraps(test)
    def run(service, **fixtures):
        async def main():
            async with service.face.block(service.face.module.open_connection(service.settings)) as conn:
                service.conn = conn
                await test(service, **fixtures)

        service.face.run(main())

    del run.__wrapped__
    run.__signature__ = inspect.signature(test)
    return run
