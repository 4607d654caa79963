"""The statements of docs/operations/renaming.md that rename a listener."""

import re
import sqlite3
from contextlib import closing

import pytest

from tests.documents.pages import read_page
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from tests.support.postgres import dsn, postgres, query
from trio_extreme import DeadLetter, PostgresCheckpoints, SqliteCheckpoints

__all__ = ["dsn", "postgres"]

pytestmark = pytest.mark.slow

(RENAME,) = [sql for sql in re.findall(r"```sql\n(.*?)```", read_page("renaming"), re.DOTALL) if "revenue" in sql]


async def check_renaming(conn, store, run_sql, **options):
    """The renamed listener gets the dead letter and the new event, and no event that was already handled."""
    before, after = Seen(), Seen()
    before.errors[2] = [KeyError()] * 100
    old = listen(conn, before, name="sales", checkpoints=store, on_error=DeadLetter(), **options)
    async with running(old):
        await old.reached(await conn.append("people", new_events(3)))
    run_sql(RENAME)
    new = listen(conn, after, name="revenue", checkpoints=store, on_error=DeadLetter(), **options)
    async with running(new):
        await conn.append("people", new_events(1))
        assert (before.checkpoints, await after.wait_for(2)) == ([0, 1], [2, 3])


async def test_a_renamed_listener_resumes_in_sqlite(event_store_connection, tmp_path):
    def run_sql(sql):
        with closing(sqlite3.connect(tmp_path / "sales.db")) as db:
            db.executescript(sql)

    await check_renaming(event_store_connection, SqliteCheckpoints(tmp_path / "sales.db"), run_sql)


@pytest.mark.postgres
@pytest.mark.parametrize("partitions", [None, 4])
async def test_a_renamed_listener_resumes_in_postgres(event_store_connection, dsn, partitions):
    store = PostgresCheckpoints(dsn)
    await check_renaming(event_store_connection, store, lambda sql: query(dsn, sql), partitions=partitions)
    assert query(dsn, "SELECT name FROM trio_extreme_checkpoints WHERE name NOT LIKE 'revenue%'") == []
