"""Warns if a listener's stream is one that a standard projection should have written, and does not exist.

It also warns of an empty index whose category has a hyphen.
"""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from trio_extreme.client.connection import Connection, engine_of
from trio_extreme.engine.background import background_check
from trio_extreme.errors import projection_of
from trio_extreme.model.filters import Filter
from trio_extreme.model.indexes import index_named_by
from trio_extreme.model.values import Credentials
from trio_extreme.model.warning_codes import with_code
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.net.reminders import FIRST_REMINDER

logger = logging.getLogger("trio_extreme.listeners")


@asynccontextmanager
async def expecting_stream(
    conn: Connection, stream: str, credentials: Credentials | None, filter: Filter | None = None
) -> AsyncIterator[None]:
    """Check the source once during the block. That is after a minute, because a new service has no events at first."""
    named = index_named_by(filter)
    index = "" if named is None else named.prefixes[0]
    advice = _advise_on_hyphen(index, "$idx-ce-") if index else _advise_on_hyphen(stream, "$ce-")

    async def look_at_index() -> None:
        engine = engine_of(conn)
        if await engine.filter_support.find_index(filter, credentials, engine.requests.deadline()) is None:
            return
        if not [event async for event in conn.read_all(count=1, filter=filter, credentials=credentials)]:
            logger.warning(
                "a listener waits for index %r, which is empty; %s", index, advice, extra=with_code("empty-source")
            )

    async def look_at_stream() -> None:
        if await conn.last_number(stream, credentials=credentials) is not None:
            return
        msg = "a listener waits for stream %r, which does not exist; "
        if advice:
            msg += "%s. If the server's projection %s splits names elsewhere, check that it is running"
            logger.warning(msg, stream, advice, projection_of(stream), extra=with_code("empty-source"))
        else:
            msg += "if it should have events, enable the server's projection %s, which writes it"
            logger.warning(msg, stream, projection_of(stream), extra=with_code("empty-source"))

    async def look_until_answered() -> None:
        while True:
            await trio.sleep(FIRST_REMINDER)
            with background_check("an index" if index else "a projection's stream"):
                await (look_at_index() if index else look_at_stream())
                return

    if projection_of(stream) is None and not advice:
        yield
        return
    async with open_plain_nursery() as nursery:
        nursery.start_soon(look_until_answered)
        yield
        nursery.cancel_scope.cancel()


def _advise_on_hyphen(name: str, prefix: str) -> str:
    """Return advice if a name is this prefix and a category with a hyphen, or else an empty text."""
    category = name.removeprefix(prefix)
    if not name.startswith(prefix) or "-" not in category:
        return ""
    shorter = prefix + category.partition("-")[0]
    return (
        f"by default a category ends at the first hyphen, so use {shorter!r}, or listen to ALL with "
        f"Filter.by_stream({category + '-'!r})"
    )
