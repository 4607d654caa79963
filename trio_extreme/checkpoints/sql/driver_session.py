"""A session on the connection of a driver. Only in PostgreSQL does it have a lock; elsewhere, replicas compete."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from time import monotonic
from typing import Any, TypeVar, TypeVarTuple

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.drivers.base import Connection, Status
from trio_extreme.checkpoints.sql.errors import Cause, classify, first_line
from trio_extreme.checkpoints.sql.postgres.tables import Memory
from trio_extreme.checkpoints.sql.session import OWN_TRANSACTION, Session, State
from trio_extreme.checkpoints.sql.statements import BY_DIALECT, OTHER, Result
from trio_extreme.errors import CheckpointError

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class DriverSession(Session):
    """A session on a `Connection`."""

    def __init__(
        self, name: str, store: object, connection: Connection, memory: Memory, *, is_concurrent: bool
    ) -> None:
        super().__init__(name, store)
        self._memory = memory
        self.connection = connection
        #: Whether its handlers run beside those of other sessions of the listener.
        self.is_concurrent = is_concurrent
        self.statements = BY_DIALECT.get(connection.database.dialect, OTHER)
        self.driver_error = connection.errors
        self._lock = connection.lock

    @property
    def is_lost(self) -> bool:
        return self.connection.is_lost

    async def query(self, sql: str, *parameters: object) -> list[tuple[Any, ...]]:
        """Run a statement of the store's own, and return its rows. In a transaction's block it is part of that."""
        return await self.run_own(self._query, sql, parameters)

    @asynccontextmanager
    async def prepared(self, schema: str | None) -> AsyncIterator[None]:  # noqa: ARG002 - for PostgreSQL
        """Create the tables, load the checkpoint, and keep the connection alive during the block."""
        await self.run_own(self._prepare)
        yield

    async def try_lock(self) -> bool:
        await trio.lowlevel.checkpoint_if_cancelled()
        return True

    def note_error(self, error: BaseException) -> None:
        """Note the error of a handler's statement, which counts even if the handler catches it. Any thread may."""
        if isinstance(error, CheckpointError):
            self._failure = self._failure or error
        elif isinstance(error, Exception) and self._classify(error).fails_transaction:
            self._failure = self._failure or self._explain(error)

    def note_use(self) -> None:
        """Note that a handler has had the connection."""

    async def _run(self, method: Callable[[*Ts], T], *args: *Ts) -> T:
        await self._acquire()
        try:
            return await self.connection.run(method, *args)
        finally:
            self._lock.release()

    async def _acquire(self) -> None:
        # `acquire` always lets other tasks run first, which waiting for the server does anyway.
        try:
            self._lock.acquire_nowait()
        except trio.WouldBlock:
            await self._lock.acquire()

    def _unavailable(self, error: BaseException, problem: str = "is unavailable") -> DatabaseUnavailable:
        reason = self.connection.end_reason or first_line(error)
        failure = DatabaseUnavailable(f"{self.connection.database.title} {problem}: {reason}")
        failure.__cause__ = error
        return failure

    def _classify(self, error: Exception) -> Cause:
        # The check for a shared session at the start can miss it, as when each connection goes to a pool of its own.
        cause = classify(error, self.connection.database.dialect, is_pooled=self.connection.is_pooled)
        return Cause.OUTAGE if self.is_lost and cause is not Cause.SHARED_SESSION else cause

    def _explain(self, error: Exception) -> CheckpointError:
        cause, database = self._classify(error), self.connection.database
        if cause is Cause.SHARED_SESSION:
            return database.wrong_pool()
        if cause.is_transient:
            return self._unavailable(error)
        return CheckpointError(f"checkpoint {self.name!r} in {database.title} failed: {first_line(error)}")

    def _prepare(self) -> None:
        try:
            self._load()
        except self.driver_error:
            # Only now: a user may lack the permission to create tables.
            self._execute(self._format(self.statements.create))
            self._load()

    def _execute(self, sql: str, *parameters: object) -> Result:
        return self.connection.execute(sql, *parameters)

    def _query(self, sql: str, parameters: tuple[object, ...]) -> list[tuple[Any, ...]]:
        if self._state is State.ENTERED:
            self._begin_once()
        return self.connection.fetch(sql, *parameters)

    def _call(self, function: Callable[[Any], T]) -> T:
        result = function(self.connection.driver)
        self._refuse_ended(self.connection.status())
        return result

    def _begin(self) -> None:
        self.connection.begin()
        if self._move is None:
            # Some drivers begin only with a statement, and no transaction would look like one that has ended.
            self.connection.execute("SELECT 1")
        self.connection.begun_at = monotonic()

    def _commit(self) -> None:
        status = self.connection.status()
        self._refuse_ended(status)
        if status is Status.FAILED:
            # COMMIT would roll back, and report success.
            raise CheckpointError(
                f"the handler of {self.name!r} returned after a statement had failed or was cancelled, so its "
                "transaction cannot be committed: let the error through, or roll back to a savepoint"
            )
        self.connection.commit()

    def _roll_back(self) -> None:
        self.connection.roll_back()

    def _diagnose(self, error: Exception) -> CheckpointError | None:
        return self._unavailable(error) if self.is_lost else None

    def _refuse_ended(self, status: Status) -> None:
        if status is Status.ENDED:
            raise CheckpointError(f"the handler of {self.name!r} ended its transaction; {OWN_TRANSACTION}")
