"""A listener's session in PostgreSQL, whatever the driver: its locks, its checkpoint, and the errors that pass.

The lock ends with its session, and so does the only connection through which its holder could commit.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from enum import Enum, auto

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.callers import until_loop_runs
from trio_extreme.checkpoints.driver_session import DriverSession, leaves_of
from trio_extreme.checkpoints.drivers import Connection, Status
from trio_extreme.checkpoints.loans import LentConnection
from trio_extreme.checkpoints.postgres_errors import (
    IN_FAILED_TRANSACTION,
    NO_PRIVILEGE,
    NO_TABLE,
    code_of,
    first_line,
    is_failure_of_database,
    is_operational,
    is_sign_of_shared_session,
    may_pass,
)
from trio_extreme.checkpoints.postgres_tables import (
    Memory,
    Table,
    check_table,
    lock_key,
    prepare_tables,
    replaced,
    table_in,
)
from trio_extreme.checkpoints.postgres_watch import Watch
from trio_extreme.checkpoints.sql import Move
from trio_extreme.errors import CheckpointError
from trio_extreme.net.nursery import open_plain_nursery

logger = logging.getLogger("trio_extreme.listeners")

# Each of these finds nothing in a table that has replaced ours.
_LOAD = "SELECT to_regclass(%s) = {id}, (SELECT checkpoint FROM {table} WHERE name = %s LIMIT 1)"
_INSERT = "INSERT INTO {table} (checkpoint, name) SELECT %s, %s WHERE to_regclass(%s) = {id} ON CONFLICT DO NOTHING"
_UPDATE = "UPDATE {table} SET checkpoint = %s WHERE name = %s AND checkpoint = %s AND tableoid = {id}"

# A row that does not exist cannot be locked, so it is created first, with an empty text.
_LOCK_ROW = (
    "INSERT INTO {table} (name, checkpoint) VALUES (%s, '') "
    "ON CONFLICT (name) DO UPDATE SET name = excluded.name RETURNING checkpoint"
)
_REPLACE = "UPDATE {table} SET checkpoint = %s WHERE name = %s"

_SET_TIMEOUTS = """
    SELECT set_config(name, %s, false)
    FROM unnest(ARRAY['idle_session_timeout', 'idle_in_transaction_session_timeout', 'tcp_user_timeout']) AS name
"""

# No timeout of the server runs while it waits for the rest of a pipeline or a COPY, or for a result to be read.
_WAITING_FOR_HOLDER = """
    SELECT pid, state_change, bytes_processed
    FROM pg_locks AS lock JOIN pg_stat_activity USING (pid) LEFT JOIN pg_stat_progress_copy USING (pid, datname)
    WHERE locktype = 'advisory' AND granted AND objsubid = 1
        AND (CAST(classid AS bigint) << 32 | CAST(objid AS bigint)) = %s
        AND datname = current_database() AND wait_event_type = 'Client'
    ORDER BY state_change LIMIT 1
"""

_INVALID_VALUE = "22023"
_OF_SCHEMA = ("3F", "42")
"""The classes of errors that a missing schema, table, key or grant causes."""


class _Plans(Enum):
    """The statements of handlers that the driver may have prepared."""

    NONE = auto()
    NEW = auto()
    #: Some are from before this transaction, so a migration may have outdated them.
    OLD = auto()


class PostgresSession(DriverSession):
    """A connection with any number of advisory locks, and one transaction at a time."""

    _table: Table

    def __init__(
        self, name: str, store: object, connection: Connection, memory: Memory, *, is_concurrent: bool = False
    ) -> None:
        super().__init__(name, store, connection, is_concurrent=is_concurrent)
        self._memory = memory
        self._watch = Watch(connection)
        self._plans = _Plans.NONE
        # The error of the handler's last statement that has failed.
        self._obstacle: BaseException | None = None
        # For each lock, the server's last report on its holder, and since when that report has not changed.
        self._holders: dict[int, tuple[object, float]] = {}

    @property
    def table_id(self) -> int:
        """The `tableoid` of the table of checkpoints."""
        return self._table.id

    @asynccontextmanager
    async def prepared(self, schema: str | None) -> AsyncIterator[Table]:
        """Create the tables, load the checkpoint, and keep the connection alive during the block."""
        async with open_plain_nursery() as nursery:
            nursery.start_soon(self._watch.keep_alive)
            nursery.start_soon(self._watch.cut_if_loop_stands_still)
            try:
                # Before anything is set or locked, which other clients of the pool would inherit.
                if await self._watch.shares_its_session():
                    raise self.connection.database.wrong_pool()
                await self._prepare_driver()
            except CheckpointError:
                raise
            except self.driver_error as error:
                raise self._explain(error) from error
            await self._run_own(self._prepare, schema)
            yield self._table
            nursery.cancel_scope.cancel()

    def key_of(self, name: str) -> int:
        """Return the number of the advisory lock for a name. Each schema has its own table, and so its own locks."""
        return lock_key(f"{self._table.lock_id} {name}")

    async def try_lock(self, name: str | None = None, *, shared: bool = False) -> bool:
        """Take the lock of a name, by default the session's own, if it is free. End the session of a frozen holder."""
        await until_loop_runs()
        key, suffix = self.key_of(name or self.name), "_shared" if shared else ""
        if await self.query(f"SELECT pg_try_advisory_lock{suffix}(CAST(%s AS bigint))", key) == [(True,)]:
            return True
        rows, now = await self.query(_WAITING_FOR_HOLDER, key), trio.current_time()
        before, since = self._holders.get(key, (None, now))
        if not rows or rows != before:
            self._holders[key] = rows, now
        elif now - since > self.connection.database.timeout:
            await self._run_own(self._try, f"SELECT pg_terminate_backend({rows[0][0]})", NO_PRIVILEGE)
        return False

    async def unlock(self, name: str | None = None, *, shared: bool = False) -> None:
        suffix = "_shared" if shared else ""
        await self.query(f"SELECT pg_advisory_unlock{suffix}(CAST(%s AS bigint))", self.key_of(name or self.name))

    async def replace(self, name: str, checkpoint: str) -> str | None:
        ((old,),) = await self.query(self._format(_LOCK_ROW), name)
        await self.query(self._format(_REPLACE), checkpoint, name)
        return str(old) or None

    def note_use(self) -> None:
        if self._plans is _Plans.NONE:
            self._plans = _Plans.NEW

    def note_error(self, error: BaseException) -> None:
        super().note_error(error)
        if code_of(error) not in ("", IN_FAILED_TRANSACTION):
            self._obstacle = error

    # --- for the session of a driver

    async def _prepare_driver(self) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()

    def _run_setup(self) -> None:
        """Run the user's `setup`, if the store has one."""

    # --- who is to blame

    def _find_cause(self, error: Exception) -> CheckpointError | None:
        if failure := super()._find_cause(error):
            return failure
        suspects = leaves_of(error)
        # A handler can reach the driver past its framework, and then only this shows the error.
        is_lent = isinstance(self.connection, LentConnection)
        # After a rollback to a savepoint, an error counts only if the handler lets it through.
        if self._obstacle is not None and self.connection.status() is not Status.OPEN:
            suspects.insert(0, self._obstacle)
        for suspect in suspects:
            if self._may_pass(suspect) or (is_lent and is_failure_of_database(suspect)):
                title = self.connection.database.title
                failure = DatabaseUnavailable(f"{title} cannot run a statement at the moment: {first_line(suspect)}")
                failure.__cause__ = suspect
                return failure
        if any(code_of(suspect).startswith(_OF_SCHEMA) for suspect in suspects):
            self._roll_back()
            check_table(self.connection, self._table)
        return None

    def _may_pass(self, error: BaseException) -> bool:
        return may_pass(error, has_old_plans=self._plans is _Plans.OLD)

    def _is_failure_of_database(self, error: Exception) -> bool:
        return self.is_lost or is_failure_of_database(error) or self._shows_wrong_pool(error)

    def _shows_wrong_pool(self, error: Exception) -> bool:
        # The check at the start can miss it, as when each connection goes to a pool of its own.
        return is_sign_of_shared_session(error) and self._watch.is_pooled

    def _explain(self, error: Exception) -> CheckpointError:
        if self._shows_wrong_pool(error):
            return self.connection.database.wrong_pool()
        if is_operational(error) or self._is_failure_of_database(error) or may_pass(error):
            return self._unavailable(error)
        return self._failed(error)

    # --- these block

    def _prepare(self, schema: str | None) -> None:
        memory = self._memory
        self.connection.execute(_SET_TIMEOUTS, str(round(self.connection.database.timeout * 1000)))
        # Without it, the lock of a killed process lasts as long as its statement. Servers on Windows lack it.
        self._try("SET client_connection_check_interval = 500", _INVALID_VALUE)
        self._table = prepare_tables(self.connection, self.name, schema, self._run_setup, memory)
        self.table = table_in(self._table.schema)
        memory.has_row = memory.has_row and memory.is_interrupted
        memory.table, memory.is_interrupted = self._table, False
        self._load()

    def _try(self, sql: str, harmless_code: str) -> None:
        try:
            self.connection.execute(sql)
        except self.driver_error as error:
            if code_of(error) != harmless_code:
                raise

    def _format(self, sql: str) -> str:
        return sql.format(table=self.table, id=self._table.id)

    @contextmanager
    def _needing_table(self) -> Iterator[str]:
        """Yield the name of the table as a parameter, and explain the error if there is no such table."""
        try:
            yield self.table.replace("%%", "%")
        except self.driver_error as error:
            if code_of(error) == NO_TABLE:
                raise replaced(self.connection, self._table) from error
            raise

    def _select(self) -> str | None:
        with self._needing_table() as table:
            ((is_ours, text),) = self.connection.fetch(self._format(_LOAD), table, self.name)
        if not is_ours:
            raise replaced(self.connection, self._table)
        if text is None and self._memory.has_row:
            msg = "checkpoint %r of %s was deleted, so its listener starts again; the read model should be empty"
            logger.warning(msg, self.name, self._store)
        self._memory.has_row = text is not None
        return None if text is None else str(text)

    def _update(self, move: Move) -> bool:
        with self._needing_table() as table:
            return self.connection.execute(*self._statement_of(move, table)).changed == 1

    def _statement_of(self, move: Move, table: str) -> tuple[str, str, str, str]:
        """Return the SQL that moves a checkpoint, followed by its parameters."""
        sql, last = (_INSERT, table) if move.old is None else (_UPDATE, move.old)
        return self._format(sql), move.new, move.name or self.name, last

    def _begin(self) -> None:
        self._note_begin()
        super()._begin()

    def _note_begin(self) -> None:
        self._obstacle = None
        if self._plans is _Plans.NEW:
            self._plans = _Plans.OLD

    def _note_commit(self) -> None:
        super()._note_commit()
        if self._move is not None and self._move.name is None:
            self._memory.has_row = True

    def _roll_back(self) -> None:
        if self.connection.forgets_plans:
            self._plans = _Plans.NONE
        super()._roll_back()
