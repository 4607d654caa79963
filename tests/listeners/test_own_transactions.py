"""Without `batch`, each event has its own transaction. `tests/bridge/` tests that for the other APIs."""

import sqlite3
from contextlib import closing

import pytest

from tests.support.helpers import new_events
from tests.support.listening import listen, running
from trio_extreme import Skip, SqliteCheckpoints
from trio_extreme.checkpoints import run_blocking

pytestmark = pytest.mark.usefixtures("autojump_clock")

INSERT = "INSERT INTO seen VALUES (?)"


@pytest.fixture
def path(tmp_path):
    return tmp_path / "shop.db"


async def handle_backlog(conn, path, handle, *, run_sync=run_blocking, **options):
    written = await conn.append("people", new_events(20))
    store = SqliteCheckpoints(path, setup="CREATE TABLE IF NOT EXISTS seen (number INTEGER)", run_sync=run_sync)
    listener = listen(conn, handle, checkpoints=store, **options)
    async with running(listener):
        await listener.reached(written)


async def test_a_failing_event_repeats_no_call_for_an_earlier_one(conn, path):
    async def handle(event, db):
        calls.append(event.number)
        if event.number % 4 == 3:
            raise KeyError

    calls = []
    await handle_backlog(conn, path, handle, on_error=Skip())
    assert calls == list(range(20))


@pytest.mark.parametrize("defers", [True, False], ids=["defer", "execute"])
async def test_a_handler_finds_the_earlier_events_committed_and_the_database_free(conn, path, defers):
    async def handle(event, db):
        with closing(sqlite3.connect(path, timeout=0, isolation_level=None)) as other:
            other.execute("BEGIN IMMEDIATE")
            counts.extend(other.execute("SELECT count(*) FROM seen").fetchone())
        db.defer(INSERT, [event.number]) if defers else await db.execute(INSERT, [event.number])

    counts = []
    await handle_backlog(conn, path, handle)
    assert counts == list(range(20))


async def test_deferred_statements_and_their_commit_share_one_call_of_a_thread(conn, path):
    async def run_sync(function, *args):
        calls.append(function)
        return await run_blocking(function, *args)

    async def handle(event, db):
        counts.append(len(calls))
        db.defer(INSERT, [event.number])

    calls, counts = [], []
    await handle_backlog(conn, path, handle, run_sync=run_sync)
    assert counts[-1] - counts[0] == 19
