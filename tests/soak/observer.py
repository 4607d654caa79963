"""Observers of a connection: round trips, changes, and buffered events."""

from collections import Counter

import trio

from tests.soak.ledger import Ledger
from tests.soak.writers import NOT_WRITTEN
from trio_extreme import Connected, Connection, Lost, Reconnecting

PING_PAUSE = 0.2
LOOK_PAUSE = 0.1

_FOLLOWS: dict[type, tuple[type, ...]] = {
    Connected: (Lost,),
    Lost: (Reconnecting,),
    Reconnecting: (Reconnecting, Connected),
}
"""The changes that may follow each change."""


class Observer:
    """Observes one connection, with the limit of buffered events for each subscription."""

    def __init__(self, ledger: Ledger, conn: Connection, most_events: int) -> None:
        self._ledger = ledger
        self._conn = conn
        self._most_events = most_events
        #: How often each change came.
        self.changes: Counter[str] = Counter()
        #: Seconds of the longest round trip.
        self.longest_ping = 0.0

    def start(self, nursery: trio.Nursery) -> None:
        for task in (self._ping, self._watch_changes, self._watch_buffers):
            nursery.start_soon(task)

    async def _ping(self) -> None:
        while True:
            await trio.sleep(PING_PAUSE)
            try:
                self.longest_ping = max(self.longest_ping, await self._conn.ping())
            except NOT_WRITTEN:
                self.changes["failed ping"] += 1

    async def _watch_changes(self) -> None:
        before: object = None
        async for change in self._conn.changes():
            if before is not None and not isinstance(change, _FOLLOWS[type(before)]):
                self._ledger.report_strange(f"{change} came after {before}")
            self.changes[type(change).__name__] += 1
            before = change

    async def _watch_buffers(self) -> None:
        while True:
            await trio.sleep(LOOK_PAUSE)
            for held in self._conn.statistics().subscriptions:
                if held.buffered_events > self._most_events:
                    self._ledger.report_strange(f"{held} holds more than {self._most_events} events")
