"""The end of the log and its newest events, for the lag of all listeners of a connection.

Rule 1: the server is asked at most once in each tick, however many listeners want to know.
Rule 2: if the log has grown only a little, one read without a filter replaces a filtered read of each listener.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple
from weakref import WeakValueDictionary

import trio

from trio_extreme.client.connection import Connection
from trio_extreme.model.events import LogEvent
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import Credentials, Position
from trio_extreme.net.polls import TICK, Member, poll_together, tick_before

_MAX_GROWTH = 128 * 1024
"""The most bytes of the log that one tick downloads without a filter. Positions count bytes."""


@dataclass(eq=False)
class _Watcher(Member):
    is_news: Callable[[Position], bool]


class _Listed(NamedTuple):
    """An event, with the fields that each listener compares. The event itself would decode them each time."""

    event: LogEvent
    position: Position
    stream: str
    type: str


@dataclass
class _Answer:
    server: int
    tick: float
    head: Position
    #: The head of the previous answer, if the same server has given it.
    start: Position | None
    #: The events between the two, once a listener has needed them.
    events: list[_Listed] | None = None
    #: Is set when the read of those events ends. A lock would let the other listeners through one at a time.
    reading: trio.Event | None = None


class LogEnd:
    """The end of the log, as known to the listeners with one connection and the same credentials."""

    def __init__(self, conn: Connection, credentials: Credentials | None) -> None:
        self._conn = conn
        self._credentials = credentials
        self._turn = trio.Lock()
        self._answer: _Answer | None = None

    async def find_head(self, server: int) -> Position:
        """Return the end of the log as of this tick. `server` is `Source.server`."""
        if (head := self._current_head(server)) is not None:
            return head
        async with self._turn:
            if (head := self._current_head(server)) is None:
                tick = tick_before(trio.current_time())
                head = await self._conn.head(credentials=self._credentials)
                known = self._answer
                self._answer = _Answer(server, tick, head, known.head if known and known.server == server else None)
            return head

    def _current_head(self, server: int) -> Position | None:
        known = self._answer
        if known is None or (known.server, known.tick) != (server, tick_before(trio.current_time())):
            return None
        return known.head

    async def find_events(self, after: Position, head: Position, filter: Filter | None) -> Sequence[LogEvent] | None:
        """Return the events between a checkpoint and a result of `find_head`, or None if the caller must read them."""
        # Only the server can apply an index, and its regular expressions are not Python's.
        if filter is not None and (filter.regex is not None or filter.prefixes[0].startswith("$idx-")):
            return None
        if after == head:
            return ()
        answer = self._answer
        if answer is None or answer.head != head or (start := answer.start) is None:
            return None
        if not start <= after < head or head.commit - start.commit > _MAX_GROWTH:
            return None
        while answer.events is None:
            if answer.reading is None or answer.reading.is_set():
                answer.reading = trio.Event()
                try:
                    answer.events = await self._read(start, head)
                finally:
                    answer.reading.set()
            else:
                await answer.reading.wait()
        return [each.event for each in answer.events if _matches(each, filter) and each.position > after]

    async def _read(self, start: Position, end: Position) -> list[_Listed]:
        events = []
        async with self._conn.read_all(start=start, credentials=self._credentials) as reader:
            async for event in reader:
                if event.position > end:
                    break
                events.append(_Listed(event, event.position, event.stream, event.type))
        return events

    async def until_news(self, get_server: Callable[[], int], is_news: Callable[[Position], bool]) -> None:
        """Wait until `is_news` accepts the end of the log, or until that is unknown."""

        async def ask(watchers: list[_Watcher]) -> list[_Watcher]:
            if not self._conn.is_connected:
                return watchers
            head = await self.find_head(get_server())
            return [watcher for watcher in watchers if watcher.is_news(head)]

        await poll_together(self, TICK, _Watcher(is_news), ask)


def _matches(event: _Listed, filter: Filter | None) -> bool:
    return filter is None or (event.stream if filter.by == "stream" else event.type).startswith(filter.prefixes)


_in_use: WeakValueDictionary[tuple[int, Credentials | None], LogEnd] = WeakValueDictionary()


def log_end_of(conn: Connection, credentials: Credentials | None) -> LogEnd:
    """Return the object that the callers with these arguments share, for as long as one of them refers to it."""
    return _in_use.setdefault((id(conn), credentials), LogEnd(conn, credentials))
