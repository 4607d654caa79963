"""Checkpoints in the PostgreSQL database that the handler writes to. psycopg is imported when a store is created."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from operator import attrgetter, methodcaller
from typing import Any

import trio

from trio_extreme.checkpoints.sql import OWN_TRANSACTION, Session, SqlCheckpoints, SqlTransaction, Statement
from trio_extreme.errors import CheckpointError, InvalidArgument, refuse
from trio_extreme.model.values import utf8_size

# A row that does not exist cannot be locked, so it is created first, with an empty text.
_LOCK_ROW = (
    "INSERT INTO {} (name, checkpoint) VALUES (%s, '') "
    "ON CONFLICT (name) DO UPDATE SET name = excluded.name RETURNING checkpoint"
)
_REPLACE = "UPDATE {} SET checkpoint = %s WHERE name = %s"

_TRANSACTION_CONTROL = re.compile(
    r"\s*(abort|begin|commit|end|(prepare|start)\s+transaction|rollback(?!(\s+work|\s+transaction)?\s+to\b))\b",
    re.IGNORECASE,
)

_COUNT, _ROWS = attrgetter("rowcount"), methodcaller("fetchall")

_MAX_TIMEOUT = 86_400
_MAX_SCHEMA_SIZE = 63
"""PostgreSQL cuts longer names short, so two schemas could become one."""

_RELEASE_TIME = 2.0
"""Seconds in which the server releases the lock of a process that has just ended."""
_RETRY_DELAY = 0.1


class PostgresTransaction(SqlTransaction):
    """A handler's access to the database: `handle(event, db)`. It is open until the handler returns.

    Statements use psycopg's placeholders, `%s` and `%(name)s`, run one after another, and raise psycopg's errors.
    Their changes are committed together with the checkpoint, or not at all. A handler cannot begin or end the
    transaction (`InvalidArgument`). It can use savepoints, and needs one to continue after a statement has failed.
    Cancelling a call cancels the statement that is running.
    """

    __slots__ = ()

    async def execute(self, sql: str, parameters: Sequence[Any] | Mapping[str, Any] = ()) -> int:
        """Run a statement. Return how many rows it changed or found, or -1 if it does neither."""
        _check_statement(sql)
        return int(await self._open_session().run_for_handler(Statement(sql, parameters or None, _COUNT)))

    async def executemany(self, sql: str, rows: Iterable[Sequence[Any] | Mapping[str, Any]]) -> int:
        """Run a statement for each of these rows. Return how many rows it changed in total."""
        _check_statement(sql)
        return await self.run(_execute_many, sql, list(rows))

    async def fetchall(self, sql: str, parameters: Sequence[Any] | Mapping[str, Any] = ()) -> list[tuple[Any, ...]]:
        """Run a query and return its rows. It sees what the transaction has changed so far."""
        _check_statement(sql)
        return list(await self._open_session().run_for_handler(Statement(sql, parameters or None, _ROWS)))


def _execute_many(connection: Any, sql: str, rows: list[Any]) -> int:
    with connection.cursor() as cursor:
        cursor.executemany(sql, rows)
        return int(cursor.rowcount) if rows else 0


def _check_statement(sql: object) -> None:
    # psycopg also accepts its own composed statements.
    if isinstance(sql, str) and _TRANSACTION_CONTROL.match(sql):
        raise InvalidArgument(OWN_TRANSACTION)


def _is_schema_name(schema: object) -> bool:
    return isinstance(schema, str) and 0 < utf8_size("schema", schema) <= _MAX_SCHEMA_SIZE and "\0" not in schema


class PostgresCheckpoints(SqlCheckpoints[PostgresTransaction]):
    """A store in PostgreSQL 14 or later, for handlers that write to the same database: `handle(event, db)`.

    Each event counts exactly once in this database. It needs the extra `postgres`.

    - `dsn`: `postgresql://user:password@host/database`, or any other connection string of libpq
    - `setup`: SQL that runs whenever the store connects, in one replica at a time: `CREATE TABLE IF NOT EXISTS …`
    - `schema`: the schema of the table of checkpoints. It is created if it is missing, and put at the front of the
      search path unless it is on it. By default the first such table on the search path is used
    - `timeout`: the seconds of silence after which a listener counts as frozen and loses its name, and after which the
      database counts as lost. Slow handlers and slow statements are not silence. Give all replicas the same value

    Each listener has one connection, which holds an advisory lock for its name and runs all its transactions. So a pool
    in between must keep sessions: PgBouncer in transaction mode raises `CheckpointError`. So do a wrong password and a
    missing database, on the first connection. A listener waits for a database that cannot be reached, and repeats an
    event whose statement timed out. It needs a real clock, not `MockClock`.
    """

    _transaction_class = PostgresTransaction

    def __init__(self, dsn: str, *, setup: str = "", schema: str | None = None, timeout: float = 10.0) -> None:
        try:
            from trio_extreme.checkpoints.postgres_connection import Database  # noqa: PLC0415 - psycopg is optional
        except ImportError as error:
            msg = "PostgresCheckpoints needs the package psycopg: pip install 'trio-extreme[postgres]'"
            raise ImportError(msg) from error
        if not isinstance(timeout, int | float) or not 1 <= timeout <= _MAX_TIMEOUT:
            refuse("timeout", f"from 1 to {_MAX_TIMEOUT:,} seconds", timeout)
        if schema is not None and not _is_schema_name(schema):
            refuse("schema", f"a name of 1 to {_MAX_SCHEMA_SIZE} bytes", schema)
        super().__init__()
        self._database = Database(dsn, timeout)
        self._setup = setup
        self._schema = schema
        # The names whose checkpoint was reported to be in another schema than their tables.
        self._warned: set[str] = set()

    def __repr__(self) -> str:
        schema = "" if self._schema is None else f" schema={self._schema}"
        return f"<PostgresCheckpoints {self._database}{schema}>"

    async def replace(self, db: PostgresTransaction, name: str, checkpoint: str) -> str | None:
        """Write a checkpoint in this transaction, and return the one that was stored before, or None."""
        table = db._open_session().table  # noqa: SLF001 - no part of the interface
        ((old,),) = await db.fetchall(_LOCK_ROW.format(table), [name])
        await db.execute(_REPLACE.format(table), [checkpoint, name])
        return str(old) or None

    async def _reserve(self, session: Session) -> None:
        deadline = trio.current_time() + _RELEASE_TIME
        while not await session.try_lock():
            if trio.current_time() >= deadline:
                raise CheckpointError(
                    f"checkpoint {session.name!r} of {self}: another listener runs with it; pass standby=True to wait "
                    "for it, or give each a name= of its own"
                )
            await trio.sleep(_RETRY_DELAY)

    def _open(self, name: str) -> AbstractAsyncContextManager[Session]:
        from trio_extreme.checkpoints.postgres_session import open_session  # noqa: PLC0415 - psycopg is optional

        return open_session(name, self, self._database, self._setup, self._schema, self._warned)
