"""The writers and consumers of a soak, on two connections."""

from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Any

import trio

from tests.soak.cluster_load import CAREFUL, RIVALS, SHARED
from tests.soak.consumers import Consumer, Follow, NoticeFollower, follow, follow_batches, follow_slowly
from tests.soak.ledger import OURS, Ledger, LogTrail, Trail
from tests.soak.writers import AnyVersionWriter, CancellingWriter, CompetingWriter, SoleWriter, StreamCreator, Writer
from trio_extreme import Connection

LOG = "the log"
CAREFUL_TOO = OURS + "careful-too"
CREATED = [f"{OURS}founded-{number:02}" for number in range(40)]
STREAMS = [SHARED, CAREFUL, CAREFUL_TOO, RIVALS, *CREATED]

STAY = 1.0
"""The mean seconds until the next consumer resubscribes."""


class Load:
    """All writers and consumers. `wide` is a connection with large buffers, `narrow` one with small ones."""

    def __init__(self, ledger: Ledger, wide: Connection, narrow: Connection, random: Random) -> None:
        self._ledger = ledger
        self._wide = wide
        self._narrow = narrow
        self._random = random
        self._consumers: list[Consumer] = []
        self._leavers: list[Consumer] = []
        self._watchers: list[Callable[[], Awaitable[None]]] = []
        self._live_trails: list[Trail] = []
        self._listeners: list[NoticeFollower] = []
        self.writers = self._make_writers()
        self._make_consumers()

    def start(self, nursery: trio.Nursery) -> None:
        """Start the consumers."""
        for consumer in self._consumers:
            nursery.start_soon(consumer.run)
        for watcher in self._watchers:
            nursery.start_soon(watcher)

    async def keep_resubscribing(self) -> None:
        """Make random consumers resubscribe, until cancelled."""
        random = self._chance()
        while True:
            await trio.sleep(random.expovariate(1 / STAY))
            random.choice(self._leavers).leave()

    @property
    def is_live(self) -> bool:
        """Return whether the live consumers have received the last event of the shared stream."""
        return all(trail.reached == self._ledger.length(SHARED) for trail in self._live_trails)

    def notices(self) -> Counter[str]:
        """Return how often consumers got each notice."""
        return sum([listener.notices for listener in self._listeners], Counter())

    def _chance(self) -> Random:
        """Return a random source for one participant, so that it does not change the others."""
        return Random(self._random.getrandbits(64))

    def _make_writers(self) -> list[Writer]:
        kinds: list[tuple[type[Writer], Connection, str]] = [
            (AnyVersionWriter, self._wide, SHARED),
            (AnyVersionWriter, self._narrow, SHARED),
            (CancellingWriter, self._wide, SHARED),
            (SoleWriter, self._wide, CAREFUL),
            (SoleWriter, self._narrow, CAREFUL_TOO),
            (CompetingWriter, self._wide, RIVALS),
            (CompetingWriter, self._narrow, RIVALS),
        ]
        writers = [
            kind(conn, self._ledger, stream, number, self._chance())
            for number, (kind, conn, stream) in enumerate(kinds, 1)
        ]
        return [*writers, StreamCreator(self._wide, self._ledger, CREATED, len(writers) + 1, self._chance())]

    def _make_consumers(self) -> None:
        for conn, buffer in ((self._wide, "wide"), (self._narrow, "narrow")):
            for stream in (SHARED, LOG):
                name = f"{stream}, {buffer}"
                self._add_consumer(follow, conn, stream, name)
                self._add_consumer(follow_batches, conn, stream, f"{name}, batches")
                self._add_consumer(partial(follow_slowly, random=self._chance()), conn, stream, f"{name}, drowsy")
                self._add_consumer(self._listener(f"{name}, notices").follow, conn, stream, f"{name}, notices")
                self._leavers.append(self._add_consumer(follow, conn, stream, f"{name}, in turns"))
        for stream in (CAREFUL, CAREFUL_TOO, RIVALS, *CREATED[::10]):
            self._add_consumer(follow, self._wide, stream, stream)
        for stream in (SHARED, LOG):
            self._add_live_consumer(self._wide, stream, f"{stream}, live")

    def _add_consumer(self, way: Follow, conn: Connection, stream: str, name: str) -> Consumer:
        consumer = Consumer(way, partial(_subscribe, conn, stream), self._trail(stream, name).take)
        self._consumers.append(consumer)
        return consumer

    def _listener(self, name: str, trail: Trail | LogTrail | None = None) -> NoticeFollower:
        listener = NoticeFollower(self._ledger, name, trail)
        self._listeners.append(listener)
        return listener

    def _add_live_consumer(self, conn: Connection, stream: str, name: str) -> None:
        trail = self._trail(stream, name, live=True)
        self._live_trails.append(trail.trail(SHARED) if isinstance(trail, LogTrail) else trail)
        subscription = conn.subscribe_all_live() if stream == LOG else conn.subscribe_live(stream)
        self._watchers.append(partial(self._listener(name, trail).follow, subscription, trail.take))

    def _trail(self, stream: str, name: str, *, live: bool = False) -> Trail | LogTrail:
        if stream != LOG:
            return self._ledger.trail(name, stream, live=live)
        trail = LogTrail(self._ledger, name, live=live)
        # Created in advance, so that they do not count as memory growth.
        for each in STREAMS:
            trail.trail(each)
        return trail


def _subscribe(conn: Connection, stream: str, after: Any = None) -> Any:
    return conn.subscribe_all(after=after) if stream == LOG else conn.subscribe(stream, after=after)
