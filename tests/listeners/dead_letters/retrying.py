"""Fixtures and handlers for the tests that retry the dead letters of tests/support/bank.py in SQLite."""

from functools import partial

import pytest
import trio

from tests.support.bank import SETUP, Bank
from tests.support.listening import running
from tests.support.read_models import SqliteModel
from trio_extreme import ALL, SqliteCheckpoints
from trio_extreme.checkpoints.threads import run_inline

A, B, C = "account-a", "account-b", "account-c"


@pytest.fixture(params=["4.1.1", "26.1"])
def version(request):
    return request.param


def bank_on(conn, path):
    return Bank(conn, partial(SqliteCheckpoints, path, setup=SETUP, run_sync=run_inline), SqliteModel(path).query)


@pytest.fixture
def bank(conn, path):
    return bank_on(conn, path)


async def fail(event, db):
    raise NameError


async def bad_deploy(bank, **options):
    """Let every event that has been written become a dead letter."""
    async with running(listener := bank.listener(fail, **options)):
        stream = options.get("stream", ALL)
        await listener.reached(await (bank.conn.head() if stream == ALL else bank.conn.last_number(stream)))
    return listener


def slowly(bank, seconds, *, only=None):
    """Return a handler that takes time, for all events or for those of some streams."""

    async def handle(event, db):
        if only is None or event.stream in only:
            await trio.sleep(seconds)
        await bank.book(event, db)

    return handle


def turns(bank):
    return [f"{stream[8:]}{number}" for stream, number in bank.query("SELECT stream, number FROM booked ORDER BY turn")]
