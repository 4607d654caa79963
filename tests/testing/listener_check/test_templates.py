"""`read` and `reset` as template strings."""

from string.templatelib import Template

import pytest
from sqlalchemy import NullPool, create_engine

from tests.testing.listener_check.shop import TABLE, add, factory, orders
from trio_extreme import InvalidArgument, SqliteCheckpoints, blocking
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints
from trio_extreme.testing import check_listener
from trio_extreme.testing.blocking import check_listener as check_in_threads

pytestmark = pytest.mark.slow

NAME = "totals"
RESET = t"DELETE FROM {NAME:i} WHERE name <> {'seed'}"
QUERIES = [t"SELECT n FROM {NAME:i} WHERE name = {name}" for name in ("tea", "seed")]


async def test_queries_that_differ_only_in_their_values_are_all_compared(tmp_path):
    async def count_calls(event, db):
        calls.append(event)
        db.defer(t"REPLACE INTO totals VALUES ('tea', {len(calls)})")

    calls = []
    store = SqliteCheckpoints(tmp_path / "a.db", setup=t"{Template(TABLE):q}; REPLACE INTO totals VALUES ('seed', 5)")
    access = {"read": QUERIES, "reset": [RESET], "initial": dict(zip(QUERIES, [[], [(5,)]], strict=True))}
    await check_listener(factory(add, store), orders(1, 2), **access)
    with pytest.raises(InvalidArgument, match="tea"):
        await check_listener(factory(count_calls, store), orders(1, 2), **access)


async def test_single_templates(tmp_path):
    store = SqliteCheckpoints(tmp_path / "a.db", setup=TABLE)
    await check_listener(factory(add, store), orders(1, 2), read=QUERIES[0], reset=RESET)


def test_the_store_of_a_framework_rejects_them(tmp_path):
    store = SqlAlchemyCheckpoints(create_engine(f"sqlite:///{tmp_path}/a.db", poolclass=NullPool))
    make_listener = factory(lambda event, db: None, store, blocking.Listener)
    with pytest.raises(InvalidArgument, match=r"read: only PostgresCheckpoints .* pass a str or a function"):
        check_in_threads(make_listener, orders(1), read=QUERIES[0], reset="DELETE FROM totals")
