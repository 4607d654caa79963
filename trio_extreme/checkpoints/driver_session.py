"""The part of a session that is the same for each driver and each database: its transaction, and who is to blame."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from time import monotonic
from typing import Any, TypeVar, TypeVarTuple

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.drivers import Connection, Status
from trio_extreme.checkpoints.postgres_errors import first_line
from trio_extreme.checkpoints.sql import OWN_TRANSACTION, Session, State
from trio_extreme.errors import CheckpointError

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class DriverSession(Session):
    """A session on a `Connection`."""

    def __init__(self, name: str, store: object, connection: Connection, *, is_concurrent: bool = False) -> None:
        super().__init__(name, store)
        self.connection = connection
        #: Whether its handlers run beside those of other sessions of the listener.
        self.is_concurrent = is_concurrent
        self.driver_error = connection.errors
        self._turn = connection.turn

    @property
    def is_lost(self) -> bool:
        return self.connection.is_lost

    async def query(self, sql: str, *parameters: object) -> list[tuple[Any, ...]]:
        """Run a statement of the store's own, and return its rows. In a transaction's block it is part of that."""
        return await self._run_own(self._query, sql, parameters)

    def note_error(self, error: BaseException) -> None:
        """Note the error of a handler's statement, which counts even if the handler catches it. Any thread may."""
        if isinstance(error, CheckpointError):
            self._failure = self._failure or error
        elif isinstance(error, Exception) and self._is_failure_of_database(error):
            self._failure = self._failure or self._explain(error)

    def note_use(self) -> None:
        """Note that a handler has had the connection."""

    @abstractmethod
    async def replace(self, name: str, checkpoint: str) -> str | None:
        """Lock a checkpoint and write it, in the open transaction. Return the one that was stored before."""

    async def _run(self, method: Callable[[*Ts], T], *args: *Ts) -> T:
        await self._take_turn()
        try:
            return await self.connection.run(method, *args)
        finally:
            self._turn.release()

    async def _take_turn(self) -> None:
        # `acquire` always lets other tasks run first, which waiting for the server does anyway.
        try:
            self._turn.acquire_nowait()
        except trio.WouldBlock:
            await self._turn.acquire()

    def _unavailable(self, error: BaseException) -> DatabaseUnavailable:
        reason = self.connection.end_reason or first_line(error)
        failure = DatabaseUnavailable(f"{self.connection.database.title} is unavailable: {reason}")
        failure.__cause__ = error
        return failure

    def _failed(self, error: Exception) -> CheckpointError:
        return CheckpointError(
            f"checkpoint {self.name!r} in {self.connection.database.title} failed: {first_line(error)}"
        )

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

    def _find_cause(self, error: Exception) -> CheckpointError | None:
        return self._unavailable(error) if self.is_lost else None

    def _refuse_ended(self, status: Status) -> None:
        if status is Status.ENDED:
            raise CheckpointError(f"the handler of {self.name!r} ended its transaction; {OWN_TRANSACTION}")


def leaves_of(error: BaseException) -> list[BaseException]:
    """Return the errors in a group, or else this one."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for each in error.exceptions for leaf in leaves_of(each)]
    return [error]
