"""Consumers of all kinds, which record every event.

Each way of reading gets a subscription and `take`, which records an event, so it works for streams and for the log.
"""

from array import array
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import Any, TypeAlias

import trio

from tests.soak.ledger import Ledger, LogTrail, Trail
from trio_extreme import CaughtUp, Connection, Event, Reconnected

Take: TypeAlias = Callable[[Any], None]
Follow: TypeAlias = Callable[[Any, Take], Awaitable[None]]

NAP = 2.0
"""The longest pause of a slow consumer, in seconds."""


async def until(condition: Callable[[], bool], pause: float = 0.1) -> None:
    await trio.lowlevel.checkpoint()
    while not condition():  # noqa: ASYNC110 - many consumers decide together, so there is no event
        await trio.sleep(pause)


async def read_codes(conn: Connection, streams: Sequence[str]) -> dict[str, array[int]]:
    """Return the codes of each stream's stored events."""
    return {
        stream: array("Q", [event.id.int async for event in conn.read_stream(stream, missing_ok=True)])
        for stream in streams
    }


async def follow(subscription: Any, take: Take) -> None:
    async with subscription as events:
        async for event in events:
            take(event)


async def follow_batches(subscription: Any, take: Take) -> None:
    async with subscription as events:
        async for batch in events.batches():
            for event in batch:
                take(event)


async def follow_slowly(subscription: Any, take: Take, random: Random) -> None:
    """Pause every few seconds, long enough to overflow a small buffer."""
    awake_until = 0.0
    async with subscription as events:
        async for event in events:
            take(event)
            if trio.current_time() > awake_until:
                await trio.sleep(random.uniform(0, NAP))
                awake_until = trio.current_time() + random.uniform(0, 2 * NAP)


class NoticeFollower:
    """Reads notices too, and checks them. With `trail` it is a live subscription."""

    def __init__(self, ledger: Ledger, name: str, trail: Trail | LogTrail | None = None) -> None:
        self._ledger = ledger
        self._name = name
        self._trail = trail
        #: How often each notice came.
        self.notices: Counter[str] = Counter()

    async def follow(self, subscription: Any, take: Take) -> None:
        caught_up = False
        async with subscription as events:
            async for item in events.with_notices():
                if isinstance(item, Event):
                    take(item)
                else:
                    self._hear(item)
                if caught_up and item == CaughtUp():
                    self._ledger.report_strange(f"{self._name}: CaughtUp twice in a row")
                caught_up = item == CaughtUp()

    def _hear(self, notice: object) -> None:
        self.notices[type(notice).__name__] += 1
        if isinstance(notice, Reconnected) and notice.gap_possible:
            if self._trail is None:
                self._ledger.report_strange(f"{self._name}: a catch-up subscription was told of a gap")
            else:
                self._trail.gap_reported()


class Consumer:
    """Consumes with one of the functions above. After `leave`, it subscribes again from its last checkpoint."""

    def __init__(self, way: Follow, subscribe: Callable[[Any], Any], take: Take) -> None:
        self._way = way
        self._subscribe = subscribe
        self._take = take
        self._checkpoint: Any = None
        self._scope = trio.CancelScope()

    async def run(self) -> None:
        while True:
            with trio.CancelScope() as self._scope:
                await self._way(self._subscribe(self._checkpoint), self._see)

    def _see(self, event: Event) -> None:
        self._take(event)
        self._checkpoint = event.checkpoint

    def leave(self) -> None:
        self._scope.cancel()
