"""Finds the first event from a time on, for `Connection.place_at`. Servers have no index of times.

The result must never be after an event that is new enough, or after one that is written during the search.
"""

from collections.abc import Callable
from datetime import datetime

from trio_extreme.model.values import Position
from trio_extreme.reading.readers import LogReader, StreamReader


async def search_stream(read: Callable[..., StreamReader], last: int, time: datetime) -> int:
    """Search a stream by bisection. All events before `low` are too old, and the first one from `high` on is not."""
    low = 0
    high = last + 1
    first_new = None
    # The first read passes the expired events once. Servers up to 5.0 would go through them again at each step.
    middle = 0
    while low < high:
        # Unlike `read_event`, this finds the next event if that number is truncated, expired or scavenged.
        found = [event async for event in read(start=middle, count=1)]
        if found and found[0].created < time:
            low = found[0].number + 1
        else:
            high = middle
            first_new = found[0].number if found else None
        middle = (low + high) // 2
    return low if first_new is None else first_new  # noqa: ASYNC910 - it follows a read


async def search_log(backwards: LogReader, time: datetime) -> Position:
    """Read the log back from its end. Servers read only from the position of an event, so bisection is impossible."""
    place = None
    async with backwards:
        async for event in backwards:
            position = event.position
            if event.created >= time:
                place = position
                continue
            if place is None:
                place = Position(position.commit, position.prepare, past=True)
            # An event of an explicit transaction has the time of its write, but the position of its later commit.
            if position.commit == position.prepare:
                break
    return Position(0, 0, inclusive=True) if place is None else place
