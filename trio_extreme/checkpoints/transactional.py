"""The interface of stores that commit a handler's changes together with the checkpoint."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Generic, TypeVar

from trio_extreme.checkpoints.base import CheckpointMoved, Checkpoints, DatabaseUnavailable
from trio_extreme.errors import CheckpointError

Db = TypeVar("Db")


class RollBack(Exception):
    """Raised in the block of a transaction to end it without a commit."""


class CommitRejected(CheckpointError):
    """A deferred constraint has failed at the commit. The driver's error is the cause."""


class AfterCommitError(CheckpointError):
    """The transaction is committed, and a function that was to run after it has raised the cause."""


class StalePlan(DatabaseUnavailable):
    """A prepared statement may be outdated. The transaction can be retried at once, and then gets new ones."""


class TransactionalCheckpoints(Checkpoints, Generic[Db]):
    """A store in the database that the handler writes to. The handler is `handle(event, db)`; each event counts once.

    Your own store needs `load`, `begin` and `replace`. They raise `DatabaseUnavailable` for a database that may come
    back, and the listener then waits for it. Any other error of theirs ends the listener, whatever `on_error` says,
    except an `IntegrityError` at the commit, which counts as the handler's. Several tasks may call them at the same
    time, also with the same name.
    """

    @abstractmethod
    def begin(self, name: str) -> AbstractAsyncContextManager[Db]:
        """Return a context manager for a transaction of this listener, whose value is the handler's `db`.

        It commits if its block ends normally, and rolls back after an exception or a cancellation.
        """

    @abstractmethod
    async def replace(self, db: Db, name: str, checkpoint: str) -> str | None:
        """Write a checkpoint in this transaction, and return the one that was stored before, or None.

        It must lock the checkpoint before it reads it, so that another transaction waits here until this one has ended.
        """

    def transaction(self, name: str, old: str | None, new: str) -> AbstractAsyncContextManager[Db]:
        """Open a transaction that moves the checkpoint from `old` to `new`.

        If the stored checkpoint is not `old`, it commits nothing and raises `CheckpointMoved`.
        """
        return self._moving(name, old, new)

    @asynccontextmanager
    async def _moving(self, name: str, old: str | None, new: str) -> AsyncIterator[Db]:
        async with self.begin(name) as db:
            # Before the handler's statements: of two replicas, the second must not run into the rows of the first.
            if await self.replace(db, name, new) != old:
                raise CheckpointMoved.of(name, self)
            yield db

    async def store(self, name: str, checkpoint: str) -> None:
        """Replace what is stored under this name, in a transaction of its own."""
        async with self.begin(name) as db:
            await self.replace(db, name, checkpoint)

    def stand_by(self, name: str) -> AbstractAsyncContextManager[Callable[[], Awaitable[bool]]]:
        """Wait for other listeners of this object only. Those of other processes compete, and one commits each event.

        Override this if your database has a lock.
        """
        return self._stand_by(name)
