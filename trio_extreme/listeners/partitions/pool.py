"""The connections on which a replica's partitions run their transactions. Each is borrowed for one transaction."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.postgres_errors import code_of
from trio_extreme.checkpoints.postgres_session import PostgresSession
from trio_extreme.listeners.failures import Outage

_REFUSAL_DELAY = 10.0
"""Seconds for which the pool makes do with one connection less, after one was refused."""


def is_deadlock(error: DatabaseUnavailable) -> bool:
    return error.__cause__ is not None and code_of(error.__cause__) == "40P01"


class Pool:
    """Opens up to `limit` connections, as they are needed. Each stays open in a task of the nursery, until `close`."""

    def __init__(
        self,
        nursery: trio.Nursery,
        open_session: Callable[[], AbstractAsyncContextManager[PostgresSession]],
        adopt: Callable[[PostgresSession], Awaitable[None]],
        limit: int,
        who: str,
    ) -> None:
        self._nursery = nursery
        self._open_session = open_session
        self._adopt = adopt
        self._turns = trio.Semaphore(limit)
        # For each connection, the event that closes it.
        self._open: dict[PostgresSession, trio.Event] = {}
        self._idle: list[PostgresSession] = []
        self._refusals = Outage(who, "a further connection, and goes on with fewer")

    @asynccontextmanager
    async def borrow(self) -> AsyncIterator[PostgresSession]:
        session = await self._take()
        is_usable = True
        try:
            yield session
        except DatabaseUnavailable as error:
            # Some errors pass only on a new connection, such as that of an outdated plan.
            is_usable = is_deadlock(error)
            raise
        finally:
            if is_usable:
                self._idle.append(session)
            else:
                self._close(session)
            self._turns.release()

    def shrink(self, size: int) -> None:
        """Close idle connections while there are more than this many."""
        while self._idle and len(self._open) > size:
            self._close(self._idle.pop(0))

    def close(self) -> None:
        """Close all connections, none of which may be in use."""
        for session in list(self._open):
            self._close(session)

    async def _take(self) -> PostgresSession:
        while True:
            # `acquire` always lets other tasks run first, which waiting for the database does anyway.
            try:
                self._turns.acquire_nowait()
            except trio.WouldBlock:
                await self._turns.acquire()
            try:
                return self._take_idle() or await self._nursery.start(self._keep_open)
            except BaseException as error:  # noqa: ASYNC103 - only a refusal is not raised again
                if not isinstance(error, DatabaseUnavailable) or not self._open:
                    self._turns.release()
                    raise
                self._refusals.note(error)
                self._nursery.start_soon(self._release_later)

    def _take_idle(self) -> PostgresSession | None:
        while self._idle:
            session = self._idle.pop()
            if not session.is_lost:
                return session
            self._close(session)
        return None

    async def _release_later(self) -> None:
        await trio.sleep(_REFUSAL_DELAY)
        self._turns.release()

    async def _keep_open(self, task_status: trio.TaskStatus[PostgresSession]) -> None:
        async with self._open_session() as session:
            await self._adopt(session)
            closing = self._open[session] = trio.Event()
            task_status.started(session)
            # A cancelled handler still has to roll back.
            with trio.CancelScope(shield=True):
                await closing.wait()

    def _close(self, session: PostgresSession) -> None:
        self._open.pop(session).set()
