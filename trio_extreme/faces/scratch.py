"""A scratch database for asyncio and blocking code. Trio's thread holds its block open, as that of a connection."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from functools import partial
from types import ModuleType
from typing import Any

from trio_extreme.checkpoints.scratch_db import open_scratch, send_remaining
from trio_extreme.checkpoints.sql.session import SqlTransaction
from trio_extreme.faces.calls import Call
from trio_extreme.faces.face import close_home, open_home
from trio_extreme.faces.keeper import Keeper


class ScratchDb:
    """One use of a scratch database, through the calls and the classes of a face. Its coroutines are the caller's."""

    _db: SqlTransaction

    def __init__(self, call: type[Call], face: ModuleType, store: object) -> None:
        self._call = call
        self._face = face
        self._block = open_scratch(store, self._await_dsn)
        self._keeper = Keeper("scratch database")
        self._home = self._keeper.home()
        self._home.block = self._hold

    async def enter(self) -> Any:
        """Open the database, and return the `db` that a handler of this face gets."""
        await open_home(self._call, self._keeper, self._home)
        return getattr(self._face, type(self._db).__name__)(self._keeper, self._home, self._db)

    async def leave(self, error: BaseException | None) -> None:
        """Send the remaining statements unless the block has raised `error`, and close the database."""
        try:
            if error is None:
                # This is a call of its own, because the closing cannot be cancelled.
                await self._call(self._home, partial(send_remaining, self._db)).wait()
        finally:
            await close_home(self._call, self._keeper, error)  # noqa: ASYNC102 - no Trio

    @asynccontextmanager
    async def _hold(self) -> AsyncIterator[None]:
        async with self._block as self._db:
            yield

    def _await_dsn(self, dsn: Awaitable[str]) -> Awaitable[str]:
        return self._call.call_aside(self._home, lambda: dsn)
