"""The interface of stores that commit a handler's changes together with the checkpoint."""

from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from trio_extreme.checkpoints.base import CheckpointMoved, Checkpoints, DatabaseUnavailable
from trio_extreme.errors import CheckpointError


class RollBack(Exception):
    """Raised in the block of a transaction to end it without a commit."""


class CommitRejected(CheckpointError):
    """A deferred constraint has failed at the commit. The driver's error is the cause."""


class TransactionAborted(CheckpointError):
    """A handler has returned although one of its statements had failed, so nothing can be committed."""


class AfterCommitError(CheckpointError):
    """The transaction is committed, and a function that was to run after it has raised the cause."""

    #: True if the functions raised only errors after which the listener may go on.
    is_tolerated = False


class StalePlan(DatabaseUnavailable):
    """A prepared statement may be outdated. The transaction can be retried at once, and then gets new ones."""


class TransactionalCheckpoints[Db](Checkpoints):
    """The base class of stores that keep the checkpoint in the database that the handler writes to.

    The handler is called as `handle(event, db)`, and each event is applied exactly once.

    To write your own store, implement `load`, `begin` and `replace`. Several tasks may call these methods concurrently,
    even with the same name. Raise `DatabaseUnavailable` from them for a transient failure, and the listener waits for
    the database. Any other exception from them stops the listener, regardless of `on_error`. Only an `IntegrityError`
    at commit is treated as an exception of the handler.
    """

    @abstractmethod
    def begin(self, name: str) -> AbstractAsyncContextManager[Db]:
        """Return a context manager that opens a transaction for the listener `name` and yields the handler's `db`.

        The context manager commits if the block exits normally, and rolls back after an exception or a cancellation.
        """

    @abstractmethod
    async def replace(self, db: Db, name: str, checkpoint: str) -> str | None:
        """Write `checkpoint` in the transaction `db`. Return the previously stored checkpoint, or None.

        An implementation must lock the checkpoint before reading it, so that another transaction waits in `replace`
        until this transaction has ended.
        """

    def transaction(self, name: str, old: str | None, new: str) -> AbstractAsyncContextManager[Db]:
        """Open a transaction that changes the checkpoint from `old` to `new`.

        Raises `CheckpointMoved` and commits nothing if the stored checkpoint is not `old`.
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
        """Store `checkpoint` under `name` in a separate transaction, replacing the previous checkpoint."""
        async with self.begin(name) as db:
            await self.replace(db, name, checkpoint)

    def stand_by(self, name: str) -> AbstractAsyncContextManager[Callable[[], Awaitable[bool]]]:
        """Return a context manager with which a standby waits for other listeners that use this store object.

        The default implementation does not wait for listeners in other processes. Those listeners compete for each
        event, and only one of them commits it. Override this method if your database provides locks.
        """
        return self._stand_by(name)
