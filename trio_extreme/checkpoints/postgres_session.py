"""A listener's session in PostgreSQL: its lock, its transactions, and the timeouts that end it if it freezes.

The kernel of a frozen process still answers keepalives, so the server has to end sessions that send no statement. The
lock ends with its session, and so does the only connection through which its holder could commit.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from typing import Any, TypeVar, TypeVarTuple, cast

import psycopg
import trio
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.postgres_connection import Connection, Database
from trio_extreme.checkpoints.postgres_errors import (
    driver_error_behind,
    first_line,
    is_failure_of_database,
    is_sign_of_shared_session,
    may_pass,
)
from trio_extreme.checkpoints.postgres_tables import Table, prepare_tables, table_in
from trio_extreme.checkpoints.sql import OWN_TRANSACTION, Move, Session, Statement
from trio_extreme.errors import CheckpointError
from trio_extreme.net.nursery import open_plain_nursery

logger = logging.getLogger("trio_extreme.listeners")

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_LOAD = "SELECT checkpoint FROM {} WHERE name = %s"
_INSERT = "INSERT INTO {} (checkpoint, name) VALUES (%s, %s) ON CONFLICT DO NOTHING"
_UPDATE = "UPDATE {} SET checkpoint = %s WHERE name = %s AND checkpoint = %s"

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

_MANY_ROWS = 1000
"""A larger result is converted in a thread, so that other tasks can run."""


@asynccontextmanager
async def open_session(  # noqa: PLR0917 - the store's own call
    name: str, store: object, database: Database, setup: str, schema: str | None, warned: set[str]
) -> AsyncIterator[Session]:
    """Connect, create the tables, and keep the connection alive during the block."""
    connection = await database.connect()
    session = _PostgresSession(name, store, connection)
    try:
        async with open_plain_nursery() as nursery:
            nursery.start_soon(connection.keep_alive)
            table = await session.prepare(setup, schema)
            if schema is None and table.current_schema not in (None, table.schema) and name not in warned:
                warned.add(name)
                _warn_of_other_schema(name, store, table)
            yield session
            nursery.cancel_scope.cancel()
    finally:
        with trio.CancelScope(shield=True):
            await session.close()


def _warn_of_other_schema(name: str, store: object, table: Table) -> None:
    logger.warning(
        "checkpoint %(name)r of %(store)s is in schema %(found)r, but new tables are created in %(current)r. If "
        "another read model uses this checkpoint too, each misses events. Pass schema=%(current)r for a checkpoint of "
        "its own, which starts at the beginning, or schema=%(found)r to keep this one",
        {"name": name, "store": store, "found": table.schema, "current": table.current_schema},
    )


def _leaves(error: BaseException | None) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for each in error.exceptions for leaf in _leaves(each)]
    return [] if error is None else [error]


class _PostgresSession(Session):
    driver_error = psycopg.Error

    def __init__(self, name: str, store: object, connection: Connection) -> None:
        super().__init__(name, store)
        self._connection = connection
        self._driver = connection.driver
        self._timeout = connection.database.timeout
        # A handler may give the connection another row factory.
        self._cursor = self._driver.cursor(row_factory=tuple_row)
        self._handlers_cursor: psycopg.Cursor[Any] | None = None
        self._key = 0
        # Whether a statement of the handler has failed and no savepoint was rolled back to since, and that statement's
        # error if it may pass by itself.
        self._is_aborted = False
        self._obstacle: BaseException | None = None
        # Whether psycopg may have prepared statements of the handler: by now, and before this transaction.
        self._has_plans = self._has_old_plans = False
        self._block: AbstractContextManager[object] | None = None
        # The server's last report on the lock's holder, and since when that report has not changed.
        self._holder: tuple[Any, ...] | None = None
        self._holder_since = 0.0

    async def prepare(self, setup: str, schema: str | None) -> Table:
        await self._run_own(self._connection.identify)
        # Before anything is set or locked, which other clients of the pool would inherit.
        await self._refuse_shared_session()
        try:
            await self._connection.try_shortcut()
        except psycopg.Error as error:
            raise self._explain(error) from error
        await self._run_own(self._set_timeouts)
        table = await self._run_own(prepare_tables, self._driver, self.name, schema, setup)
        self.table = table_in(table.schema).as_string(self._driver).replace("%", "%%")
        self._key = table.lock
        await self.load()
        return table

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

    async def _refuse_shared_session(self) -> None:
        try:
            is_shared = self._connection.is_pooled and await self._connection.shares_its_session()
        except psycopg.Error as error:
            raise self._explain(error) from error
        if is_shared:
            raise self._wrong_pool()

    async def _run(self, method: Callable[[*Ts], T], *args: *Ts) -> T:
        await self._take_turn()
        try:
            return await self._connection.run(method, *args)
        finally:
            self._turn.release()

    async def _take_turn(self) -> None:
        # `acquire` always lets other tasks run first, which waiting for the server does anyway.
        try:
            self._turn.acquire_nowait()
        except trio.WouldBlock:
            await self._turn.acquire()

    async def _run_in_transaction(self, function: Callable[[Any], T]) -> T:
        await self._take_turn()
        try:
            if not isinstance(function, Statement):
                # The function may change the connection's adapters or factories, which a cursor copies.
                self._handlers_cursor = None
            elif self._begun:
                cursor = self._handlers_cursor = self._handlers_cursor or self._driver.cursor()
                # If the statement fails, so does the transaction.
                self._is_aborted = True
                status = await self._connection.try_execute(cursor, function.sql, function.parameters)
                if status is not None:
                    self._check_transaction(status)
                    if cursor.rowcount <= _MANY_ROWS:
                        return cast("T", function.read(cursor))
                    self._handlers_cursor = None
                    return cast("T", await self._connection.run(function.read, cursor))
            return await self._connection.run(self._begin_and_call, function)
        except Exception as error:
            if self._obstacle is None and self._may_pass(cause := driver_error_behind(error)):
                self._obstacle = cause
            raise
        finally:
            if not self._is_aborted:
                self._obstacle = None
            self._turn.release()

    def _passing_failure(self, error: Exception | None) -> CheckpointError | None:
        if not self._begun:
            return None
        # After a rollback to a savepoint, the error counts only if the handler lets it through.
        obstacle = self._obstacle or next(filter(self._may_pass, _leaves(error)), None)
        if obstacle is None:
            return None
        failure = DatabaseUnavailable(
            f"PostgreSQL ({self._connection.database}) cannot run a statement at the moment: {first_line(obstacle)}"
        )
        failure.__cause__ = obstacle
        return failure

    def _may_pass(self, error: BaseException) -> bool:
        return may_pass(error, has_old_plans=self._has_old_plans)

    def _is_failure_of_database(self, error: Exception) -> bool:
        return self._driver.closed or is_failure_of_database(error) or self._shows_wrong_pool(error)

    def _shows_wrong_pool(self, error: Exception) -> bool:
        # The check at the start can miss it, as when each connection goes to a pool of its own.
        return self._connection.is_pooled and is_sign_of_shared_session(error)

    def _explain(self, error: Exception) -> CheckpointError:
        database = self._connection.database
        if self._shows_wrong_pool(error):
            return self._wrong_pool()
        if isinstance(error, psycopg.OperationalError) or self._is_failure_of_database(error) or may_pass(error):
            reason = self._connection.end_reason or first_line(error)
            return DatabaseUnavailable(f"PostgreSQL ({database}) is unavailable: {reason}")
        return CheckpointError(f"checkpoint {self.name!r} in PostgreSQL ({database}) failed: {first_line(error)}")

    def _wrong_pool(self) -> CheckpointError:
        return CheckpointError(
            f"PostgreSQL ({self._connection.database}) is behind a pool that shares sessions, such as PgBouncer in "
            "transaction mode, and a listener needs its own for its lock: use the direct address of the database, or "
            "a pool in session mode"
        )

    def _fetch(self, sql: Any, *parameters: object) -> tuple[Any, ...] | None:
        return self._cursor.execute(sql, parameters).fetchone()

    def _set_timeouts(self) -> None:
        self._cursor.execute(_SET_TIMEOUTS, [str(round(self._timeout * 1000))])
        # Without it, the lock of a killed process lasts as long as its statement. Servers on Windows lack it.
        with suppress(psycopg.errors.InvalidParameterValue):
            self._cursor.execute("SET client_connection_check_interval = 500")

    def _terminate(self, pid: int) -> None:
        with suppress(psycopg.errors.InsufficientPrivilege):
            self._cursor.execute("SELECT pg_terminate_backend(%s)", [pid])

    def _select(self) -> str | None:
        row = self._fetch(_LOAD.format(self.table), self.name)
        return None if row is None else row[0]

    def _update(self, move: Move) -> bool:
        sql: Any = (_INSERT if move.old is None else _UPDATE).format(self.table)
        old = [] if move.old is None else [move.old]
        return self._cursor.execute(sql, [move.new, self.name, *old]).rowcount == 1

    def _call(self, function: Callable[[Any], T]) -> T:
        try:
            result = function(self._driver)
        except Exception:
            self._is_aborted = self._status() is TransactionStatus.INERROR
            raise
        self._check_transaction(self._status())
        return result

    def _check_transaction(self, status: TransactionStatus) -> None:
        """Note the state in which a call of the handler has left the transaction, which must not have ended."""
        self._is_aborted, self._has_plans = status is TransactionStatus.INERROR, True
        if status is TransactionStatus.IDLE:
            raise CheckpointError(f"the handler of {self.name!r} ended its transaction; {OWN_TRANSACTION}")

    def _begin(self) -> None:
        self._is_aborted, self._obstacle, self._has_old_plans = False, None, self._has_plans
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
        # psycopg forgets its prepared statements.
        self._has_plans = False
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
