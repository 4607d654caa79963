"""The connections on which a replica's partitions run their transactions. Each is borrowed for one transaction."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from math import inf
from typing import cast

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.sql.errors import code_of
from trio_extreme.checkpoints.sql.postgres.session import PostgresSession
from trio_extreme.checkpoints.transactional import StalePlan
from trio_extreme.listeners.retry_logging import Outage

_REFUSAL_DELAY = 10.0
"""Seconds for which the pool makes do with one connection less, after one was refused."""


def is_deadlock(error: DatabaseUnavailable) -> bool:
    return error.__cause__ is not None and code_of(error.__cause__) == "40P01"


class Pool:
    """Opens up to `limit` connections, as they are needed. Each stays open in a task of the nursery, until `close`.

    A borrower takes the first connection that is free, and not the one that is opened for it. Behind a full PgBouncer,
    that one would wait for as long as the others stay open.
    """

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
        self._limit = limit
        # For each connection, the event that closes it.
        self._open: dict[PostgresSession, trio.Event] = {}
        self._opening = 0
        # The idle connections. An error is sent only to a borrower that waits.
        self._hand_over, self._idle = trio.open_memory_channel[PostgresSession | Exception](inf)
        self._refusals = Outage(who, "a further connection, and goes on with fewer")
        self._is_closed = False

    @asynccontextmanager
    async def borrow(self) -> AsyncIterator[PostgresSession]:
        session = await self._take()
        is_usable = True
        try:
            yield session
        except DatabaseUnavailable as error:
            # Some errors pass only on a new connection, such as that of an outdated plan.
            is_usable = is_deadlock(error) or isinstance(error, StalePlan)
            raise
        finally:
            if is_usable:
                self._hand_over.send_nowait(session)
            else:
                self._close(session)
                self._grow()

    def shrink(self, size: int) -> None:
        """Close idle connections while there are more than this many."""
        with suppress(trio.WouldBlock):
            while len(self._open) > size:
                self._close(cast("PostgresSession", self._idle.receive_nowait()))

    def close(self) -> None:
        """Close all connections, none of which may be in use."""
        self._is_closed = True
        for session in list(self._open):
            self._close(session)

    @property
    def _waiting(self) -> int:
        return self._idle.statistics().tasks_waiting_receive

    async def _take(self) -> PostgresSession:
        while True:
            # `receive` always lets other tasks run first, which waiting for the database does anyway.
            try:
                session = self._idle.receive_nowait()
            except trio.WouldBlock:
                self._grow(coming=1)
                session = await self._idle.receive()
            if isinstance(session, Exception):
                raise session
            if not session.is_lost:
                return session
            self._close(session)

    def _grow(self, coming: int = 0) -> None:
        """Begin to open a connection for each borrower that waits or is about to, as far as the limit allows."""
        while self._opening < min(self._waiting + coming, self._limit - len(self._open)):
            self._opening += 1
            self._nursery.start_soon(self._add)

    async def _add(self) -> None:
        try:
            await self._nursery.start(self._keep_open)
        except Exception as error:  # noqa: BLE001 - a borrower raises it
            self._opening -= 1
            if isinstance(error, DatabaseUnavailable) and self._open:
                self._refusals.note(error)
                self._limit -= 1
                await trio.sleep(_REFUSAL_DELAY)
                self._limit += 1
            elif self._waiting:
                self._hand_over.send_nowait(error)
            self._grow()

    async def _keep_open(self, task_status: trio.TaskStatus[None]) -> None:
        async with self._open_session() as session:
            await self._adopt(session)
            task_status.started()
            if self._is_closed:
                return
            self._opening -= 1
            closing = self._open[session] = trio.Event()
            self._hand_over.send_nowait(session)
            # A cancelled handler still has to roll back.
            with trio.CancelScope(shield=True):
                await closing.wait()

    def _close(self, session: PostgresSession) -> None:
        self._open.pop(session).set()
