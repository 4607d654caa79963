"""A service with two replicas under a mock clock, whose table is compared with the events that were written."""

from contextlib import asynccontextmanager
from functools import partial

import pytest

from tests.support.bank import SETUP, Bank
from tests.support.database_clock import jumping_between_statements
from tests.support.postgres import query
from tests.support.read_models import SqliteModel
from trio_extreme import PostgresCheckpoints, SqliteCheckpoints, open_connection, run_listeners
from trio_extreme.embedded import open_node


class Service(Bank):
    @asynccontextmanager
    async def deployed(self, *arguments, **options):
        """Run two replicas, and yield the listener of the second."""
        first, second = (self.listener(*arguments, standby=True, **options) for _ in range(2))
        async with run_listeners(first), run_listeners(second):
            yield second

    async def work(self, *arguments, **options):
        """Run a release for a few new events."""
        async with self.deployed(*arguments, **options) as listener:
            await self.write(rounds=2)
            await self.catch_up(listener)

    async def check(self, *arguments, **options):
        """Run a release for a few new events. The table must then have each event once, and in order."""
        await self.work(*arguments, **options)
        assert self.booked() == self.written


@pytest.fixture
def service(conn, tmp_path):
    path = tmp_path / "service.db"
    return Service(conn, partial(SqliteCheckpoints, path, setup=SETUP), SqliteModel(path).query)


@pytest.fixture
async def postgres_service(dsn, mock_clock, monkeypatch):
    async with (
        jumping_between_statements(mock_clock, monkeypatch),
        open_node(port=None, version="23.10") as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        yield Service(conn, partial(PostgresCheckpoints, dsn, setup=SETUP), partial(query, dsn))
