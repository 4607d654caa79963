"""Gives a test of an asyncio or blocking handler a `db` argument on temporary SQLite or PostgreSQL tables.

`trio_extreme.testing.aio` and `trio_extreme.testing.blocking` use it. The database itself is that of
`checkpoints/scratch_db.py`, which needs Trio. So a `BlockRunner` keeps it open in a background thread, as it does a
connection. The database is closed however the test's block ends.
"""

from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from functools import partial
from types import ModuleType
from typing import Any

from trio_extreme.bridge.calls import Call
from trio_extreme.bridge.lifecycle import Lifecycle
from trio_extreme.bridge.wrappers import close_block, open_block
from trio_extreme.checkpoints.scratch_db import open_scratch, send_remaining
from trio_extreme.checkpoints.sql.session import SqlTransaction


class ScratchDb:
    """One use of a scratch database, through the calls and the classes of one API. Await it in the caller's thread."""

    _db: SqlTransaction

    def __init__(self, call: type[Call], api: ModuleType, store: object) -> None:
        self._call = call
        self._api = api
        self._block = open_scratch(store, self._await_dsn)
        self._lifecycle = Lifecycle("scratch database")
        self._runner = self._lifecycle.runner()
        self._runner.block = self._hold

    async def enter(self) -> Any:
        """Open the database, and return the `db` that a handler of this API gets."""
        await open_block(self._call, self._lifecycle, self._runner)
        return getattr(self._api, type(self._db).__name__)(self._lifecycle, self._runner, self._db)

    async def leave(self, error: BaseException | None) -> None:
        """Send the remaining statements unless the block has raised `error`, and close the database."""
        try:
            if error is None:
                # This is a call of its own, because the closing cannot be cancelled.
                await self._call(self._runner, partial(send_remaining, self._db)).wait()
        finally:
            await close_block(self._call, self._lifecycle, error)  # noqa: ASYNC102 - no Trio

    @asynccontextmanager
    async def _hold(self) -> AsyncIterator[None]:
        async with self._block as self._db:
            yield

    def _await_dsn(self, dsn: Awaitable[str]) -> Awaitable[str]:
        return self._call.call_aside(self._runner, lambda: dsn)
