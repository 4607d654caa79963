"""A listener's session in PostgreSQL: its lock, its transactions, and the timeouts that end it if it freezes.

The kernel of a frozen process still answers keepalives, so the server has to end sessions that send no statement. The
lock ends with its session, and so does the only connection through which its holder could commit.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from hashlib import sha256
from typing import Any, LiteralString, TypeVar, TypeVarTuple

import psycopg
import trio
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.postgres_connection import Connection, Database, first_line
from trio_extreme.checkpoints.sql import OWN_TRANSACTION, TABLE, Move, Session
from trio_extreme.errors import CheckpointError, InvalidArgument
from trio_extreme.net.nursery import open_plain_nursery

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_LOAD = "SELECT checkpoint FROM trio_extreme_checkpoints WHERE name = %s"
_INSERT = "INSERT INTO trio_extreme_checkpoints (checkpoint, name) VALUES (%s, %s) ON CONFLICT DO NOTHING"
_UPDATE = "UPDATE trio_extreme_checkpoints SET checkpoint = %s WHERE name = %s AND checkpoint = %s"
_TABLE_ID = "SELECT to_regclass('trio_extreme_checkpoints')::oid"

_SET_TIMEOUTS = """
    SELECT set_config(name, %s, false)
    FROM unnest(ARRAY['idle_session_timeout', 'idle_in_transaction_session_timeout', 'tcp_user_timeout']) AS name
"""

# No timeout of the server runs while it waits for the rest of a pipeline or a COPY, or for a result to be read.
_WAITING_FOR_HOLDER = """
    SELECT pid, state_change, bytes_processed
    FROM pg_locks AS lock JOIN pg_stat_activity USING (pid) LEFT JOIN pg_stat_progress_copy USING (pid, datname)
    WHERE locktype = 'advisory' AND granted AND objsubid = 1 AND (classid::bigint << 32 | objid::bigint) = %s
        AND datname = current_database() AND wait_event_type = 'Client'
"""

_PASSING_FAILURES = ("08", "25006", "25P03", "40", "53", "57P", "58")
"""SQLSTATEs that are not the fault of a statement: a lost connection, a server that has become read-only, a session
that timed out, a deadlock or a serialization failure, no disk or memory, a shutdown, an I/O error."""


@asynccontextmanager
async def open_session(name: str, store: object, database: Database, setup: str) -> AsyncIterator[Session]:
    """Connect, create the tables, and keep the connection alive during the block."""
    connection = await database.connect()
    session = _PostgresSession(name, store, connection)
    try:
        async with open_plain_nursery() as nursery:
            nursery.start_soon(connection.keep_alive)
            await session.prepare(setup)
            yield session
            nursery.cancel_scope.cancel()
    finally:
        with trio.CancelScope(shield=True):
            await session.close()


def _lock_key(text: str) -> int:
    """Return the number of an advisory lock. Replicas of different releases must compute the same."""
    return int.from_bytes(sha256(f"trio_extreme {text}".encode()).digest()[:8], "big", signed=True)


class _PostgresSession(Session):
    driver_error = psycopg.Error

    def __init__(self, name: str, store: object, connection: Connection) -> None:
        super().__init__(name, store)
        self._connection = connection
        self._driver = connection.driver
        self._timeout = connection.database.timeout
        # A handler may give the connection another row factory.
        self._cursor = self._driver.cursor(row_factory=tuple_row)
        self._key = 0
        self._block: AbstractContextManager[object] | None = None
        # The server's last report on the lock's holder, and since when that report has not changed.
        self._holder: tuple[Any, ...] | None = None
        self._holder_since = 0.0

    async def prepare(self, setup: str) -> None:
        await self._run_own(self._connection.identify)
        await self._run_own(self._set_timeouts)
        await self._run_own(self._create_tables, setup)
        await self.load()

    async def close(self) -> None:
        if self._turn.locked():
            # Another listener of the store is loading through this connection, and the server may never answer.
            self._connection.cut("the connection was closed")
        async with self._turn:
            self._connection.close()

    async def try_lock(self) -> bool:
        if await self._run_own(self._fetch, "SELECT pg_try_advisory_lock(%s)", self._key) == (True,):
            return True
        holder = await self._run_own(self._fetch, _WAITING_FOR_HOLDER, self._key)
        if holder is None or holder != self._holder:
            self._holder, self._holder_since = holder, trio.current_time()
        elif trio.current_time() - self._holder_since > self._timeout:
            await self._run_own(self._terminate, holder[0])
        return False

    async def _run(self, method: Callable[[*Ts], T], *args: *Ts) -> T:
        # `acquire` always lets other tasks run first, which waiting for the thread does anyway.
        try:
            self._turn.acquire_nowait()
        except trio.WouldBlock:
            await self._turn.acquire()
        try:
            return await self._connection.run(method, *args)
        finally:
            self._turn.release()

    def _is_failure_of_database(self, error: Exception) -> bool:
        return self._driver.closed or (getattr(error, "sqlstate", None) or "").startswith(_PASSING_FAILURES)

    def _explain(self, error: Exception) -> CheckpointError:
        database = self._connection.database
        if isinstance(error, psycopg.OperationalError) or self._is_failure_of_database(error):
            reason = self._connection.end_reason or first_line(error)
            return DatabaseUnavailable(f"PostgreSQL ({database}) is unavailable: {reason}")
        return CheckpointError(f"checkpoint {self.name!r} in PostgreSQL ({database}) failed: {first_line(error)}")

    def _fetch(self, sql: LiteralString, *parameters: object) -> tuple[Any, ...] | None:
        return self._cursor.execute(sql, parameters).fetchone()

    def _set_timeouts(self) -> None:
        self._cursor.execute(_SET_TIMEOUTS, [str(round(self._timeout * 1000))])
        # Without it, the lock of a killed process lasts as long as its statement. Servers on Windows lack it.
        with suppress(psycopg.errors.InvalidParameterValue):
            self._cursor.execute("SET client_connection_check_interval = 500")

    def _create_tables(self, setup: str) -> None:
        with self._driver.transaction():
            # `IF NOT EXISTS` fails if another session creates the same at that moment.
            self._cursor.execute("SELECT pg_advisory_xact_lock(%s)", [_lock_key("setup")])
            # It also needs the right to create tables, even if there is nothing to do.
            if self._fetch(_TABLE_ID) == (None,):
                self._cursor.execute(TABLE)
            # Each schema has its own table, and so its own locks.
            ((table,),) = self._cursor.execute(_TABLE_ID)
            self._key = _lock_key(f"{table} {self.name}")
            try:
                # psycopg wants a literal, against injection. This is the program's own SQL.
                self._cursor.execute(setup, prepare=False)  # pyright: ignore[reportCallIssue, reportArgumentType]
            except psycopg.ProgrammingError as error:
                raise InvalidArgument(f"setup: {first_line(error)}") from error

    def _terminate(self, pid: int) -> None:
        with suppress(psycopg.errors.InsufficientPrivilege):
            self._cursor.execute("SELECT pg_terminate_backend(%s)", [pid])

    def _select(self) -> str | None:
        row = self._fetch(_LOAD, self.name)
        return None if row is None else row[0]

    def _update(self, move: Move) -> bool:
        sql, old = (_INSERT, []) if move.old is None else (_UPDATE, [move.old])
        return self._cursor.execute(sql, [move.new, self.name, *old]).rowcount == 1

    def _call(self, function: Callable[[Any], T]) -> T:
        result = function(self._driver)
        if self._status() is TransactionStatus.IDLE:
            raise CheckpointError(f"the handler of {self.name!r} ended its transaction; {OWN_TRANSACTION}")
        return result

    def _begin(self) -> None:
        # Inside this block, psycopg refuses the connection's `commit` and `rollback`.
        block = self._driver.transaction()
        try:
            block.__enter__()
        except psycopg.Error:
            # psycopg has counted the transaction all the same, and would refuse the next one.
            self._connection.cut("a transaction could not begin")
            raise
        self._block = block

    def _commit(self) -> None:
        if self._status() is TransactionStatus.INERROR:
            # COMMIT would roll back, and report success.
            raise CheckpointError(
                f"the handler of {self.name!r} returned after a statement had failed or was cancelled, so its "
                "transaction cannot be committed: let the error through, or roll back to a savepoint"
            )
        self._end_block(None)
        if self._driver.closed:
            # On a connection that a beat has found broken, psycopg ends the block without a COMMIT or an error.
            raise psycopg.OperationalError("the connection is lost")

    def _roll_back(self) -> None:
        self._end_block(psycopg.Rollback())
        if self._status() is not TransactionStatus.IDLE:
            # psycopg only logs a rollback that fails.
            self._cursor.execute("ROLLBACK")

    def _end_block(self, error: Exception | None) -> None:
        block, self._block = self._block, None
        if block is not None:
            block.__exit__(None if error is None else type(error), error, None)

    def _status(self) -> TransactionStatus:
        # Not in the middle of a beat.
        with self._driver.lock:
            return TransactionStatus(self._driver.pgconn.transaction_status)
