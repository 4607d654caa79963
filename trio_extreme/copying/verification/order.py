"""Compares the order of two logs. The target's order is kept in a temporary file, so logs can be of any length."""

import sqlite3
from collections.abc import Callable
from contextlib import closing

from trio_extreme.copying.reading.servers import Source
from trio_extreme.copying.writing.placeholders import PLACEHOLDER_TYPE
from trio_extreme.model.events import Event


async def find_overtaken(source: Source, target: Source, includes: Callable[[str], bool], most: int) -> dict[str, str]:
    """Return a sentence for each stream with an event that comes too early on the target, for at most this many.

    Events that only one of the logs has do not count.
    """
    found: dict[str, str] = {}
    with closing(sqlite3.connect("")) as database:
        database.execute("CREATE TABLE ranks (key INTEGER, rank INTEGER, PRIMARY KEY (key, rank)) WITHOUT ROWID")
        count = 0
        async for page in target.log():
            rows = [(_key(event), rank) for rank, event in enumerate(page, count) if _counts(event, includes)]
            database.executemany("INSERT INTO ranks VALUES (?, ?)", rows)
            count += len(page)
        reached = -1
        previous = ""
        async for page in source.log():
            for event in (event for event in page if _counts(event, includes)):
                # Several events of a stream may have the same id.
                query = "SELECT count(*), min(rank) FILTER (WHERE rank > ?) FROM ranks WHERE key = ?"
                copies, rank = database.execute(query, (reached, _key(event))).fetchone()
                if rank is not None:
                    reached = rank
                    previous = f"event {event.number} of stream {event.stream!r}"
                elif copies:
                    found.setdefault(event.stream, f"event {event.number} comes before {previous} in the target's log")
            if len(found) >= most:
                break
    return found


def _counts(event: Event, includes: Callable[[str], bool]) -> bool:
    return event.type != PLACEHOLDER_TYPE and includes(event.stream)


def _key(event: Event) -> int:
    return hash((event.stream, event.id_bytes))
