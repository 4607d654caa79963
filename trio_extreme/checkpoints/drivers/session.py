"""A session on the connection of a driver. Only in PostgreSQL does it have a lock; elsewhere, replicas compete."""

import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from time import monotonic
from typing import Any

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.drivers.base import Connection, Status
from trio_extreme.checkpoints.drivers.checkpoint_facts import CheckpointFacts
from trio_extreme.checkpoints.drivers.statement_gate import POLL_INTERVAL
from trio_extreme.checkpoints.drivers.watchdog import cut_if_silent
from trio_extreme.checkpoints.sql.errors import IN_FAILED_TRANSACTION, Cause, classify, code_of, first_line, leaves_of
from trio_extreme.checkpoints.sql.session import OWN_TRANSACTION, Session, State
from trio_extreme.checkpoints.sql.statements import BY_DIALECT, MYSQL, MYSQL_NAME_AS_HEX, OTHER, Result
from trio_extreme.checkpoints.sql.store import InUseByHooks
from trio_extreme.checkpoints.sql.table_use import filled_in_mysql, filled_in_sqlite
from trio_extreme.checkpoints.sql.traces import leave_trace_in_sqlite, refuse_dropped_table_in_sqlite
from trio_extreme.checkpoints.transactional import TransactionAborted
from trio_extreme.errors import CheckpointError
from trio_extreme.model.advice import REPEATS_SIDE_EFFECTS
from trio_extreme.net.nursery import open_plain_nursery

logger = logging.getLogger("trio_extreme.listeners")


_CANCELLED = "has not finished a statement that the handler has cancelled"

_HOOK_TIME = 0.1
"""Seconds for which `load` waits for hooks to save a login. The wait is limited, because a hook may be the caller."""


class DriverSession(Session):
    """A session on a `Connection`."""

    #: Begins a transaction that moves no checkpoint by itself, such as a rebuild.
    _first_statement = "SELECT 1"

    def __init__(
        self, name: str, store: object, connection: Connection, memory: CheckpointFacts, *, is_concurrent: bool
    ) -> None:
        super().__init__(name, store)
        self._memory = memory
        self.connection = connection
        self.is_concurrent = is_concurrent
        self.statements = BY_DIALECT.get(connection.database.dialect, OTHER)
        self.can_watch_writes = self.statements is not OTHER
        self.driver_error = connection.errors
        self._lock = connection.lock
        self.loan = connection.loan
        # The error of the handler's last statement that has failed.
        self._obstacle: BaseException | None = None
        # The cancellation of a statement that a handler has sent through its framework. That statement may have run.
        self._cancellation: BaseException | None = None

    @property
    def is_lost(self) -> bool:
        return self.connection.is_lost

    async def load(self) -> str | None:
        """Return the committed checkpoint. Raises `InUseByHooks` if hooks keep the connection for long."""
        deadline = trio.current_time() + _HOOK_TIME
        while trio.current_time() < deadline:
            with suppress(InUseByHooks):
                return await super().load()
            await trio.sleep(POLL_INTERVAL)
        return await super().load()

    @asynccontextmanager
    async def prepared(self, schema: str | None) -> AsyncIterator[None]:  # noqa: ARG002 - for PostgreSQL
        """Create the tables, load the checkpoint, and keep the connection alive during the block."""
        async with open_plain_nursery() as nursery:
            if self.connection.database.dialect != "sqlite":
                nursery.start_soon(cut_if_silent, self.connection)
            await self.run_own(self._prepare)
            yield
            nursery.cancel_scope.cancel()

    async def try_lock(self) -> bool:
        await trio.lowlevel.checkpoint_if_cancelled()
        return True

    def note_error(self, error: BaseException) -> None:
        """Note the error of a handler's statement, which counts even if the handler catches it. Any thread may."""
        if isinstance(error, CheckpointError):
            self._failure = self._failure or error
        elif not isinstance(error, Exception):
            self._cancellation = error
        elif self._classify(error).fails_transaction:
            self._failure = self._failure or self._explain(error)
        # Later statements of a failed transaction say nothing new.
        is_followup = self.connection.database.is_postgres and code_of(error) in ("", IN_FAILED_TRANSACTION)
        self._obstacle = self._obstacle if is_followup else error

    def note_use(self) -> None:
        """Note that a handler has had the connection."""

    async def _run[*Ts, T](self, method: Callable[[*Ts], T], *args: *Ts) -> T:
        await self._acquire()
        try:
            return await self.connection.run(method, *args)
        finally:
            self._lock.release()

    async def poll(self, sql: str, *parameters: object) -> list[tuple[Any, ...]] | None:
        """Return the few rows of a periodic query, or None if a transaction or its hooks have the connection."""
        await self._acquire()
        try:
            if self._state in (State.BEGUN, State.COMMITTED) or self.connection.has_pending_hooks:
                return None
            rows = await self.connection.fetch_short(sql, *parameters)
        except CheckpointError:
            raise
        except self.driver_error as error:
            raise self._explain(error) from error
        finally:
            self._lock.release()
        # It is as good as a heartbeat.
        self.connection.begun_at = monotonic()
        return rows

    async def _acquire(self) -> None:
        # `acquire` always lets other tasks run first, which waiting for the server does anyway.
        try:
            self._lock.acquire_nowait()
        except trio.WouldBlock:
            await self._lock.acquire()
        if self.loan.is_lent:
            try:
                await self.loan.until_returned()
            except BaseException:
                self._lock.release()
                raise

    def _abandon(self) -> None:
        super()._abandon()
        # This ends the statement that is in the way, and the server rolls back.
        self.connection.cut("a rollback has timed out")

    def _unavailable(self, error: BaseException, problem: str = "is unavailable") -> DatabaseUnavailable:
        self.connection.keep_end_reason(error)
        reason = self.connection.end_reason or first_line(error)
        failure = DatabaseUnavailable(f"{self.connection.database.title} {problem}: {reason}")
        failure.__cause__ = error
        return failure

    def _classify(self, error: Exception) -> Cause:
        # The check for a shared session at the start can miss it, as when each connection goes to a pool of its own.
        cause = classify(error, self.connection.database.dialect, is_pooled=self.connection.is_pooled)
        return Cause.OUTAGE if self.is_lost and cause is not Cause.SHARED_SESSION else cause

    def _explain(self, error: Exception) -> CheckpointError:
        cause = self._classify(error)
        database = self.connection.database
        if cause is Cause.SHARED_SESSION:
            return database.wrong_pool()
        if cause.is_transient:
            return self._unavailable(error)
        return CheckpointError(f"checkpoint {self.name!r} in {database.title} failed: {first_line(error)}")

    def _prepare(self) -> None:
        is_sqlite = self.connection.database.dialect == "sqlite"
        if is_sqlite:
            self.connection.check_sqlite_transactions()
        try:
            self._load()
        except self.driver_error:
            if is_sqlite:
                refuse_dropped_table_in_sqlite(self._execute)
            # Only now: a user may lack the permission to create tables.
            self._execute(self._format(self.statements.create))
            self._load()
        if is_sqlite:
            leave_trace_in_sqlite(self._execute, self.driver_error)

    def _load(self) -> str | None:
        # This runs under the lock, so no commit can come between the check and the query.
        if self._open_move() is not None or not self.connection.has_pending_hooks:
            return super()._load()
        if self.connection.database.borrows_connections:
            # Asking for another connection could take the pool's whole timeout.
            return self.known
        # A hook's session would join the transaction of the query, and then commit nothing.
        raise InUseByHooks(f"the hooks of listener {self.name!r} are using its connection")

    def _select_own(self) -> str | None:
        text = super()._select_own()
        memory = self._memory
        if text is not None and not memory.has_row and self.statements is MYSQL:
            memory.has_row = True
            self._check_spelling()
        return text

    def _check_spelling(self) -> None:
        """Report a table of release 0.4 or earlier, in which another spelling of the name has the same row."""
        for (found,) in self.connection.fetch(self._format(MYSQL_NAME_AS_HEX), self.name):
            if (stored := bytes.fromhex(found).decode()) != self.name:
                logger.error(
                    "listener %r uses the checkpoint %r of %s, because the table does not tell these names apart. If "
                    "they are different listeners, each misses events: change the name= of one, and rebuild both. %s",
                    *(self.name, stored, self._store, REPEATS_SIDE_EFFECTS),
                )

    def _execute(self, sql: str, *parameters: object) -> Result:
        return self.connection.execute(sql, *parameters)

    def _try(self, harmless_code: str, sql: str) -> None:
        try:
            self.connection.execute(sql)
        except self.driver_error as error:
            if code_of(error) != harmless_code:
                raise

    def _call[T](self, function: Callable[[Any], T]) -> T:
        result = function(self.connection.driver)
        self._refuse_ended(self.connection.status())
        return result

    def _list_filled(self) -> set[str]:
        return (filled_in_mysql if self.statements is MYSQL else filled_in_sqlite)(self._execute)

    def _watch_writes(self, *, is_on: bool) -> None:
        self.connection.written = set() if is_on else None

    def _list_written(self) -> set[str]:
        return self.connection.written or set()

    def _begin(self) -> None:
        self._obstacle = None
        self._cancellation = None
        self.connection.begin()
        if self._move is None:
            # Some drivers begin only with a statement, and no transaction would look like one that has ended.
            self.connection.execute(self._first_statement)
        self.connection.begun_at = monotonic()

    def keep_isolation_level(self) -> None:
        """Give transactions that move no checkpoint the isolation level of those that do."""
        self._first_statement = DriverSession._first_statement

    def _commit(self) -> None:
        if self._cancellation is not None:
            raise self._unavailable(self._cancellation, _CANCELLED)
        status = self.connection.status()
        self._refuse_ended(status)
        if status is Status.FAILED:
            # COMMIT would roll back, and report success.
            raise TransactionAborted(
                f"the handler of {self.name!r} returned after a statement had failed or was cancelled, so its "
                "transaction cannot be committed: let the error propagate, or roll back to a savepoint"
            ) from self._obstacle
        if not self._has_kept_move():
            raise DatabaseUnavailable(f"{self.connection.database.title} has rolled the transaction back")
        self._check_first_pass()
        self.connection.commit()

    def _has_kept_move(self) -> bool:
        """Return False if the transaction was rolled back unseen, and the handler's later statements are a new one."""
        database = self.connection.database
        # MySQL can be set to roll back everything after a lock timeout, and SQLite after a violated constraint.
        is_in_doubt = database.shares_connection or (self._obstacle is not None and not database.is_postgres)
        return not is_in_doubt or self._move is None or self._select(self.name) == self._move.new

    def _roll_back(self) -> None:
        self.connection.roll_back()

    def _diagnose(self, error: Exception) -> CheckpointError | None:
        if self.is_lost:
            return self._unavailable(error)
        if self._cancellation is not None and not _is_of_task_group(error):
            # A statement that has timed out is retried, and so is whatever has failed as a result.
            return self._unavailable(self._cancellation, _CANCELLED)
        database = self.connection.database
        # Elsewhere only the class of an error tells its cause, and any OSError of the handler would look transient.
        for suspect in self._suspects(error) if database.is_postgres or self.statements is MYSQL else ():
            cause = classify(suspect, database.dialect)
            # A handler can reach the driver past its framework, and then only this shows an outage.
            if cause is Cause.CONTENTION or (cause is Cause.OUTAGE and database.has_framework):
                return self._unavailable(suspect, "cannot run a statement at the moment")
        return None

    def _suspects(self, error: Exception) -> list[BaseException]:
        # After a rollback to a savepoint, an error counts only if the handler lets it through.
        if self._obstacle is not None and self.connection.status() is not Status.OPEN:
            return [self._obstacle, *leaves_of(error)]
        return leaves_of(error)

    def _refuse_ended(self, status: Status) -> None:
        if status is Status.ENDED:
            raise CheckpointError(f"the handler of {self.name!r} ended its transaction; {OWN_TRANSACTION}")


def _is_of_task_group(error: Exception) -> bool:
    """Return whether a task has failed by itself, so that its `TaskGroup` has cancelled the other tasks."""
    return isinstance(error, ExceptionGroup) and error.subgroup(TimeoutError) is None
