"""A listener's session in PostgreSQL, whatever the driver: its locks, its checkpoint, and its transient errors.

The lock ends with its session, and so does the only connection through which its holder could commit.
"""

from __future__ import annotations

import json
import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from enum import Enum, auto
from typing import Any

import trio

from trio_extreme.checkpoints.drivers.base import Connection
from trio_extreme.checkpoints.drivers.callers import until_loop_runs
from trio_extreme.checkpoints.sql.driver_session import DriverSession
from trio_extreme.checkpoints.sql.errors import (
    NO_PRIVILEGE,
    NO_TABLE,
    Cause,
    classify,
    code_of,
)
from trio_extreme.checkpoints.sql.postgres import tables
from trio_extreme.checkpoints.sql.postgres.heartbeat import Heartbeat
from trio_extreme.checkpoints.sql.session import Move
from trio_extreme.checkpoints.sql.statements import POSTGRES_CHECK_AND_LOAD, POSTGRES_LOAD_MANY, POSTGRES_OVERWRITE_MANY
from trio_extreme.checkpoints.transactional import StalePlan
from trio_extreme.errors import CheckpointError
from trio_extreme.net.nursery import open_plain_nursery

logger = logging.getLogger("trio_extreme.listeners")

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

_HOLDERS = """
    SELECT CAST(classid AS bigint) << 32 | CAST(objid AS bigint), pid FROM pg_locks
    WHERE locktype = 'advisory' AND granted AND objsubid = 1
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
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

    _table: tables.Table

    def __init__(
        self, name: str, store: object, connection: Connection, memory: tables.Memory, *, is_concurrent: bool
    ) -> None:
        super().__init__(name, store, connection, memory, is_concurrent=is_concurrent)
        self._heartbeat = Heartbeat(connection)
        self._plans = _Plans.NONE
        # For each lock, the server's last report on its holder, and since when that report has not changed.
        self._holders: dict[int, tuple[object, float]] = {}

    @asynccontextmanager
    async def prepared(self, schema: str | None) -> AsyncIterator[None]:
        async with open_plain_nursery() as nursery:
            nursery.start_soon(self._heartbeat.keep_alive)
            nursery.start_soon(self._heartbeat.cut_if_loop_stalls)
            try:
                # Before anything is set or locked, which other clients of the pool would inherit.
                if await self._heartbeat.shares_its_session():
                    raise self.connection.database.wrong_pool()
                await self._prepare_driver()
            except CheckpointError:
                raise
            except self.driver_error as error:
                raise self._explain(error) from error
            await self.run_own(self._prepare_in, schema)
            if schema is None:
                self._warn_of_other_schema()
            yield
            nursery.cancel_scope.cancel()

    def _warn_of_other_schema(self) -> None:
        table = self._table
        if table.current_schema in (None, table.schema) or self._memory.has_warned:
            return
        self._memory.has_warned = True
        logger.warning(
            "checkpoint %(name)r of %(store)s is in schema %(found)r, but new tables are created in %(current)r. If "
            "another read model uses this checkpoint too, each misses events. Pass schema=%(current)r for a checkpoint "
            "of its own, which starts at the beginning, or schema=%(found)r to keep this one",
            {"name": self.name, "store": self._store, "found": table.schema, "current": table.current_schema},
        )

    def key_of(self, name: str) -> int:
        """Return the number of the advisory lock for a name. Each schema has its own table, and so its own locks."""
        return tables.lock_key(f"{self._table.lock_id} {name}")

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
            await self.terminate(rows[0][0])
        return False

    async def unlock(self, name: str | None = None, *, shared: bool = False) -> None:
        suffix = "_shared" if shared else ""
        await self.query(f"SELECT pg_advisory_unlock{suffix}(CAST(%s AS bigint))", self.key_of(name or self.name))

    async def lock_holders(self) -> defaultdict[int, set[int]]:
        """Return the process ids of the sessions that hold each advisory lock, by the lock's key."""
        holders = defaultdict[int, set[int]](set)
        for key, pid in await self.query(_HOLDERS):
            holders[key].add(pid)
        return holders

    async def terminate(self, pid: int) -> None:
        """End another session, unless it belongs to another role."""
        await self.run_own(self._try, f"SELECT pg_terminate_backend({pid})", NO_PRIVILEGE)

    async def load_many(self, prefix: str, *, locks: bool = False) -> dict[str, str]:
        """Return the session's own checkpoint, and those whose names have this prefix."""
        if locks:
            # Only the holder of the session's own row adds others, so the next statement finds them all.
            await self.query(self._format(self.statements.lock), self.name)
        return dict(await self.query(self._format(POSTGRES_LOAD_MANY) + "FOR UPDATE" * locks, self.name, prefix))

    async def overwrite_many(self, checkpoints: dict[str, str]) -> None:
        await self.query(self._format(POSTGRES_OVERWRITE_MANY), json.dumps(checkpoints))

    def open_transaction(self, move: Move | None) -> AbstractAsyncContextManager[Any]:
        stale = self._memory.stale_plans
        if move is not None and move.name in stale:
            if stale[move.name] == move.old:
                return self._with_new_plans(move)
            del stale[move.name]
        return super().open_transaction(move)

    @asynccontextmanager
    async def _with_new_plans(self, move: Move) -> AsyncIterator[Any]:
        """Open a transaction in which no plan is stale, so that the same error is the fault of the event."""
        if self._plans is not _Plans.NONE:
            await self.run_own(self.connection.forget_plans)
            self._plans = _Plans.NONE
        async with super().open_transaction(move) as db:
            yield db

    def note_use(self) -> None:
        if self._plans is _Plans.NONE:
            self._plans = _Plans.NEW

    # --- for the session of a driver

    async def _prepare_driver(self) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()

    def _run_setup(self) -> None:
        """Run the user's `setup`, if the store has one."""

    # --- who is to blame

    def _diagnose(self, error: Exception) -> CheckpointError | None:
        if failure := super()._diagnose(error):
            return failure
        suspects = self._suspects(error)
        may_be_stale = any(classify(suspect, "postgresql") is Cause.STALE_PLAN for suspect in suspects)
        if may_be_stale and self._plans is _Plans.OLD and self._move is not None:
            self._memory.stale_plans[self._move.name] = self._move.old
            return StalePlan(f"{self.connection.database.title} may have an outdated prepared statement")
        if any(code_of(suspect).startswith(_OF_SCHEMA) for suspect in suspects):
            self._roll_back()
            tables.check_table(self.connection, self._table)
        return None

    # --- these block

    def _prepare_in(self, schema: str | None) -> None:
        memory = self._memory
        self.connection.execute(_SET_TIMEOUTS, str(round(self.connection.database.timeout * 1000)))
        # Without it, the lock of a killed process lasts as long as its statement. Servers on Windows lack it.
        self._try("SET client_connection_check_interval = 500", _INVALID_VALUE)
        self._table = tables.prepare_tables(self.connection, self.name, schema, self._run_setup, memory)
        self.table = tables.table_in(self._table.schema)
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
    def _needing_table(self) -> Iterator[None]:
        """Explain the error if the table is gone."""
        try:
            yield
        except self.driver_error as error:
            if code_of(error) == NO_TABLE:
                raise tables.replaced(self.connection, self._table) from error
            raise

    def _select_own(self) -> str | None:
        with self._needing_table():
            table = self.table.replace("%%", "%")
            ((is_ours, text),) = self.connection.fetch(self._format(POSTGRES_CHECK_AND_LOAD), table, self.name)
        if not is_ours:
            raise tables.replaced(self.connection, self._table)
        if text is None and self._memory.has_row:
            msg = "checkpoint %r of %s was deleted, so its listener starts again; the read model should be empty"
            logger.warning(msg, self.name, self._store)
        self._memory.has_row = text is not None
        return None if text is None else str(text)

    def _update(self, move: Move) -> bool:
        with self._needing_table():
            return self._execute(*self._statement_of(move)).changed == 1

    def _statement_of(self, move: Move) -> tuple[str, *tuple[str, ...]]:
        statement = super()._statement_of(move)
        return (*statement, self.table.replace("%%", "%")) if move.old is None else statement

    def _replace(self, name: str, checkpoint: str) -> str | None:
        return super()._replace(name, checkpoint) or None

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
