"""Warns if a listener's stream is one that a standard projection should have written, and does not exist."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from trio_extreme.client.connection import Connection
from trio_extreme.engine.background import background_check
from trio_extreme.errors import projection_of
from trio_extreme.model.values import Credentials
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.net.reminders import PATIENCE

logger = logging.getLogger("trio_extreme.listeners")


@asynccontextmanager
async def expecting_stream(conn: Connection, stream: str, credentials: Credentials | None) -> AsyncIterator[None]:
    """Look once during the block. That is after a minute, because a new service has no events at first."""

    async def look() -> None:
        await trio.sleep(PATIENCE)
        with background_check("a projection's stream"):
            if await conn.last_number(stream, credentials=credentials) is None:
                logger.warning(
                    "a listener waits for stream %r, which does not exist; if it should have events, enable the "
                    "server's projection %s, which writes it",
                    *(stream, projection_of(stream)),
                )

    if projection_of(stream) is None:
        yield
        return
    async with open_plain_nursery() as nursery:
        nursery.start_soon(look)
        yield
        nursery.cancel_scope.cancel()
