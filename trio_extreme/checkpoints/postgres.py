"""Checkpoints in the PostgreSQL database that the handler writes to. psycopg is imported when a store is created."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from operator import attrgetter, methodcaller
from typing import Any

from trio_extreme.checkpoints.sql.driver_session import DriverSession
from trio_extreme.checkpoints.sql.driver_store import DriverStore
from trio_extreme.checkpoints.sql.session import SqlTransaction, Statement, check_statement

_COUNT, _ROWS = attrgetter("rowcount"), methodcaller("fetchall")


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
        check_statement(sql)
        return int(await self._open_session().run_for_handler(Statement(sql, parameters or None, _COUNT)))

    async def executemany(self, sql: str, rows: Iterable[Sequence[Any] | Mapping[str, Any]]) -> int:
        """Run a statement for each of these rows. Return how many rows it changed in total."""
        check_statement(sql)
        return await self.run(_execute_many, sql, list(rows))

    async def fetchall(self, sql: str, parameters: Sequence[Any] | Mapping[str, Any] = ()) -> list[tuple[Any, ...]]:
        """Run a query and return its rows. It sees what the transaction has changed so far."""
        check_statement(sql)
        return list(await self._open_session().run_for_handler(Statement(sql, parameters or None, _ROWS)))


def _execute_many(connection: Any, sql: str, rows: list[Any]) -> int:
    with connection.cursor() as cursor:
        cursor.executemany(sql, rows)
        return int(cursor.rowcount) if rows else 0


class PostgresCheckpoints(DriverStore[PostgresTransaction]):
    """A store in PostgreSQL 14 or later, for handlers that write to the same database: `handle(event, db)`.

    Each event counts exactly once in this database. It needs the extra `postgres`.

    - `dsn`: `postgresql://user:password@host/database`, or any other connection string of libpq; or a function, plain
      or async, that returns one at each login, for passwords that change. If it raises, the listener waits
    - `setup`: SQL that runs whenever a listener connects, in one replica at a time: `CREATE TABLE IF NOT EXISTS …`
    - `schema`: the schema of the table of checkpoints. It is created if it is missing, and put at the front of the
      search path unless it is on it. By default the first such table on the search path is used
    - `timeout`: the seconds of silence after which a listener counts as frozen and loses its name, and after which the
      database counts as lost. Slow handlers and slow statements are not silence. Give all replicas the same value
    - `pool_size`: the most connections for the transactions of all partitioned listeners that use this object. By
      default, only each listener's `concurrency` limits them. A listener that has had none for a second opens one more

    Each listener has one connection, which holds an advisory lock for its name and runs all its transactions. So a pool
    in between must keep sessions: PgBouncer in transaction mode raises `CheckpointError`. So do a wrong password and a
    missing database, on the first connection. A listener waits for a database that cannot be reached, and repeats an
    event whose statement timed out. It needs a real clock, not `MockClock`.
    """

    _transaction_class = PostgresTransaction
    _driver = "psycopg"
    _if_missing = "PostgresCheckpoints needs the package psycopg: pip install 'trio-extreme[postgres]'"

    def __init__(
        self,
        dsn: str | Callable[[], str | Awaitable[str]],
        *,
        setup: str = "",
        schema: str | None = None,
        timeout: float = 10.0,
        pool_size: int | None = None,
    ) -> None:
        super().__init__(dsn, schema, timeout, pool_size)
        self._setup = setup

    def _session_class(self) -> type[DriverSession]:
        from trio_extreme.checkpoints.sql.postgres.psycopg_session import PsycopgSession  # noqa: PLC0415 - optional

        return PsycopgSession
