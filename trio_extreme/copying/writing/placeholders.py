"""Placeholders: events that take the numbers of those that the source has lost, so that event n stays event n."""

from collections.abc import Callable
from hashlib import blake2b
from uuid import UUID

from trio_extreme.client.connection import Connection
from trio_extreme.copying.calls import retry
from trio_extreme.copying.reading.servers import Source
from trio_extreme.model.events import TOMBSTONE_TYPE, NewEvent
from trio_extreme.reading.event_refs import PLACEHOLDER_TYPE

__all__ = ["PLACEHOLDER_TYPE"]

_BATCH = 2000


def placeholder(stream: str, number: int) -> NewEvent:
    """Return a placeholder. Every copy gives it the same id, so that servers recognise a repeated append."""
    digest = blake2b(f"{number}@{stream}".encode(), digest_size=16).digest()
    return NewEvent(PLACEHOLDER_TYPE, id=UUID(bytes=digest, version=4))


async def append_placeholders(target: Connection, stream: str, numbers: range) -> None:
    """Append the placeholders with these numbers. Raises `WrongExpectedVersion` if others have taken some."""
    for first in numbers[::_BATCH]:
        events = [placeholder(stream, number) for number in range(first, min(first + _BATCH, numbers.stop))]
        await retry(target.append, stream, events, expected=first - 1)


async def count_placeholders(source: Source, includes: Callable[[str], bool]) -> int:
    """Return how many placeholders an empty target needs for the source's log as it is now."""
    # By hash, because the names of a million streams would take twice the memory.
    following: dict[int, int] = {}
    count = 0
    async for page in source.log():
        for event in page:
            stream = event.stream
            if event.type != TOMBSTONE_TYPE and includes(stream):
                key = hash(stream)
                count += max(0, event.number - following.get(key, 0)) + (event.type == PLACEHOLDER_TYPE)
                following[key] = event.number + 1
    return count
