"""A user's tests of handlers, in all three APIs: they are type-checked, with strict settings, and never run.

Each `type: ignore` is a mistake that must be found: strict settings report an ignore that is not needed.
"""

from collections.abc import AsyncIterator
from typing import Any, assert_type

import pytest

from trio_extreme import (
    Event,
    Handlers,
    MemoryCheckpoints,
    PostgresCheckpoints,
    PostgresTransaction,
    SqliteCheckpoints,
    SqliteTransaction,
    aio,
    blocking,
)
from trio_extreme.testing import open_scratch_db, recorded
from trio_extreme.testing.aio import open_scratch_db as open_for_asyncio
from trio_extreme.testing.blocking import open_scratch_db as open_for_threads

POSTGRES = PostgresCheckpoints("dbname=test", setup="CREATE TABLE IF NOT EXISTS board (copy TEXT)")
SQLITE = SqliteCheckpoints("board.db", setup="CREATE TABLE IF NOT EXISTS board (copy TEXT)")

handlers = Handlers()


@handlers.on("Lent")
async def lent_on_trio(event: Event, db: PostgresTransaction) -> None:
    db.defer("INSERT INTO board VALUES (%s)", [event.stream])


async def lent_on_asyncio(event: Event, db: aio.PostgresTransaction) -> None:
    await db.execute("INSERT INTO board VALUES (%s)", [event.stream])


def lent_in_a_thread(event: Event, db: blocking.PostgresTransaction) -> None:
    db.execute("INSERT INTO board VALUES (%s)", [event.stream])


async def with_templates(
    event: Event, db: PostgresTransaction | SqliteTransaction, other: aio.PostgresTransaction | aio.SqliteTransaction
) -> None:
    db.defer(t"INSERT INTO board VALUES ({event.stream})")
    other.defer(t"INSERT INTO board VALUES ({event.stream})")
    assert_type(await db.execute(t"DELETE FROM board WHERE copy = {event.stream}"), int)
    assert_type(await other.execute(t"DELETE FROM board WHERE copy = {event.stream}"), int)
    assert_type(await db.fetchall(t"SELECT {event.number}"), list[tuple[Any, ...]])
    assert_type(await other.fetchall(t"SELECT {event.number}"), list[tuple[Any, ...]])
    await db.executemany(t"INSERT INTO board VALUES ({event.stream})", [])  # type: ignore[arg-type]


def with_templates_in_a_thread(table: str, db: blocking.PostgresTransaction | blocking.SqliteTransaction) -> None:
    PostgresCheckpoints("dbname=test", setup=t"CREATE TABLE IF NOT EXISTS {table:i} (copy TEXT)")
    SqliteCheckpoints("board.db", setup=t"CREATE TABLE IF NOT EXISTS {table:i} (copy TEXT)")
    db.defer(t"DELETE FROM {table:i}")
    assert_type(db.execute(t"DELETE FROM {table:i}"), int)
    assert_type(db.fetchall(t"SELECT * FROM {table:i}"), list[tuple[Any, ...]])
    db.execute("DELETE FROM board WHERE copy = :copy", frozendict(copy="1"))


async def on_trio() -> None:
    async with open_scratch_db(POSTGRES) as db, open_scratch_db(SQLITE) as file:
        assert_type(db, PostgresTransaction)
        assert_type(file, SqliteTransaction)
        await handlers(recorded("Lent"), db)
        await lent_on_trio(recorded("Lent"), db)
        assert_type(await db.fetchall("SELECT copy FROM board"), list[tuple[Any, ...]])


async def on_asyncio() -> None:
    async with open_for_asyncio(POSTGRES) as db, open_for_asyncio(SQLITE) as file:
        assert_type(db, aio.PostgresTransaction)
        assert_type(file, aio.SqliteTransaction)
        await aio.Handlers()(recorded("Lent"), db)
        await lent_on_asyncio(recorded("Lent"), db)
        assert_type(await db.fetchall("SELECT copy FROM board"), list[tuple[Any, ...]])


def in_a_thread() -> None:
    with open_for_threads(POSTGRES) as db, open_for_threads(SQLITE) as file:
        assert_type(db, blocking.PostgresTransaction)
        assert_type(file, blocking.SqliteTransaction)
        blocking.Handlers()(recorded("Lent"), db)
        lent_in_a_thread(recorded("Lent"), db)
        assert_type(db.fetchall("SELECT copy FROM board"), list[tuple[Any, ...]])


@pytest.fixture
async def board() -> AsyncIterator[aio.PostgresTransaction]:
    async with open_for_asyncio(POSTGRES) as db:
        yield db


async def mistakes() -> None:
    open_scratch_db(MemoryCheckpoints())  # type: ignore[call-overload]
    open_for_asyncio("dbname=test")  # type: ignore[call-overload]
    async with open_for_asyncio(SQLITE) as file:
        await lent_on_asyncio(recorded("Lent"), file)  # type: ignore[arg-type]
    with open_for_threads(POSTGRES) as db:
        await lent_on_asyncio(recorded("Lent"), db)  # type: ignore[arg-type]
