"""What a stream has, and why it lacks an event. The log cannot tell, because it keeps deleted and truncated events."""

import re
from contextlib import suppress
from typing import Any

import trio

from trio_extreme.browsing.events import describe
from trio_extreme.browsing.metadata import marks_soft_delete
from trio_extreme.client.connection import Connection
from trio_extreme.errors import (
    AccessDenied,
    EventNotFound,
    InvalidArgument,
    StreamDeleted,
    StreamNotFound,
    projection_of,
)
from trio_extreme.model.metadata import is_metastream
from trio_extreme.model.values import END, MAX_NUMBER

_TARGET = re.compile(r"([0-9]{1,19})@(.+)", re.DOTALL)
_TIME_FOR_OLDEST = 2.0
"""Seconds. Servers up to 5.0 do not skip expired events, so the search for the oldest one can take minutes."""


async def measure(connection: Connection, stream: str) -> dict[str, Any]:
    """Return the `count` of readable events as text, or how the stream was `deleted`.

    The count is an upper bound unless `isExact`.
    """
    try:
        oldest = await find_oldest(connection, stream, 0)
        last = await connection.last_number(stream)
    except StreamDeleted:
        return {"deleted": "hard"}
    if last is None:
        return {"deleted": "soft"} if await _is_soft_deleted(connection, stream) else {"count": "0", "isExact": True}
    return {"count": str(max(0, last + 1 - (oldest or 0))), "isExact": oldest is not None}


async def look_up(connection: Connection, stream: str) -> dict[str, Any] | None:
    """Return the last event of a stream without its data, or only the `stream` if it has no events left.

    Returns None if the stream has never existed, or if this user may not read it.
    """
    with suppress(AccessDenied, InvalidArgument):
        try:
            return describe(await connection.read_event(stream, END, resolve_links=False), 0)
        except StreamDeleted, EventNotFound:
            return {"stream": stream}
        except StreamNotFound:
            return {"stream": stream} if await _is_soft_deleted(connection, stream) else None
    return None


async def find_oldest(connection: Connection, stream: str, start: int) -> int | None:
    """Return the first readable number from `start` on: MAX_NUMBER if there is none, and None if that is unknown."""
    with trio.move_on_after(_TIME_FOR_OLDEST):
        number = await find_number(connection, stream, start, backwards=False)
        return MAX_NUMBER if number is None else number
    return None


async def find_number(connection: Connection, stream: str, start: int, *, backwards: bool) -> int | None:
    """Return the number of the first event that can be read from `start` on, or None if there is none."""
    if start < 0:
        return None
    reader = connection.read_stream(
        stream, start=start, backwards=backwards, count=1, missing_ok=True, resolve_links=False
    )
    numbers = [event.number async for event in reader]
    return numbers[0] if numbers else None


async def explain_absence(connection: Connection, stream: str, number: int | None = None) -> str:
    """Return why a read has not found the event `number`, or has found no event at all."""
    try:
        last = await connection.last_number(stream)
    except StreamDeleted:
        return f"The stream {stream!r} was hard-deleted. Its name cannot be used again."
    except AccessDenied:
        return f"You may not read the stream {stream!r}."
    if last is None:
        return await _explain_missing(connection, stream)
    if number is None:
        return f"The stream {stream!r} has no events left: all were truncated or deleted, or have expired."
    if number > last:
        return f"The stream {stream!r} has no event #{number} yet. Its last number is #{last}."
    return f"Event #{number} of the stream {stream!r} was truncated or deleted, or has expired."


async def explain_dead_link(connection: Connection, data: bytes) -> str:
    """Return why a link with this data leads to no event."""
    if target := _TARGET.fullmatch(data.decode(errors="replace")):
        with suppress(InvalidArgument):
            return await explain_absence(connection, target[2], int(target[1]))
    return "The link is invalid: its data must have the form number@stream."


async def _explain_missing(connection: Connection, stream: str) -> str:
    is_deleted = await _is_soft_deleted(connection, stream)
    if is_deleted:
        return f"The stream {stream!r} was soft-deleted. An append recreates it, without its old events."
    if projection_of(stream):
        return f"The {StreamNotFound(stream)}."
    return f"The stream {stream!r} does not exist{', or was soft-deleted' if is_deleted is None else ''}."


async def _is_soft_deleted(connection: Connection, stream: str) -> bool | None:
    """Return None if this user may not read the metadata that tells."""
    if is_metastream(stream):
        return False
    try:
        return marks_soft_delete(await connection.get_metadata(stream))
    except AccessDenied:
        return None
