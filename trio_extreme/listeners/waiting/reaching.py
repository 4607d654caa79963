"""The tasks that wait in `Listener.reached`.

Rule 1: waiters are in a heap, so an event costs the same however many there are.
Rule 2: only the oldest waiter asks the store and the server, for all of them. When it leaves, the next one does.
Rule 3: an answer of the store releases only the waiters that came before the question, because of rebuilds.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from heapq import heapify, heappop, heappush
from math import inf
from typing import Any

import trio


class Waiter:
    """A task that waits for a checkpoint."""

    __slots__ = ("checkpoint", "is_done", "is_reached", "scope", "since")

    def __init__(self, checkpoint: Any) -> None:
        self.checkpoint = checkpoint
        self.since = trio.current_time()
        self.is_done = False
        self.is_reached = False
        self.scope = trio.CancelScope()

    @contextmanager
    def until_done(self, seconds: float = inf) -> Iterator[None]:
        """Cancel the block when the wait is over. Calls of a store stay outside, because they share a connection."""
        with trio.move_on_after(0 if self.is_done else seconds) as self.scope:
            yield


class Waiters:
    """The waiters of one listener."""

    def __init__(self) -> None:
        #: It is empty if nobody waits.
        self.heap: list[tuple[Any, int, Waiter]] = []
        #: The number of the newest waiter.
        self.ticket = 0
        #: When a waiter came last, or the listener made progress.
        self.news_at = -inf
        self._open: dict[int, Waiter] = {}
        self._searcher: Waiter | None = None
        self._news = trio.lowlevel.ParkingLot()

    @property
    def first(self) -> Any:
        """The lowest checkpoint that is waited for."""
        return self.heap[0][0]

    @property
    def last(self) -> Any:
        return max(waiter.checkpoint for waiter in self._open.values())

    @property
    def longest_wait(self) -> float:
        """The seconds since the oldest waiter came."""
        return 0.0 if self._searcher is None else trio.current_time() - self._searcher.since

    async def wait(self, checkpoint: Any, search: Callable[[Waiter], Awaitable[None]]) -> bool:
        """Return True after `release`, or False after `end`. `search` runs until its waiter is done."""
        waiter = Waiter(checkpoint)
        ticket = self.ticket + 1
        self.ticket = ticket
        self._open[ticket] = waiter
        self._searcher = self._searcher or waiter
        heappush(self.heap, (checkpoint, ticket, waiter))
        self.note_news()
        try:
            while not waiter.is_done:
                if self._searcher is waiter:
                    await search(waiter)
                else:
                    with waiter.until_done():
                        await trio.sleep_forever()
        finally:
            self._remove(ticket, waiter)
        return waiter.is_reached

    def release(self, is_reached: Callable[[Any], bool], up_to_ticket: float = inf) -> None:
        """End the waits for the reached checkpoints. If `is_reached` accepts one, it must accept all lower ones."""
        too_new = []
        while self.heap and is_reached(self.first):
            entry = heappop(self.heap)
            _, ticket, waiter = entry
            if ticket > up_to_ticket:
                too_new.append(entry)
            else:
                waiter.is_done = True
                waiter.is_reached = True
                waiter.scope.cancel()
        for entry in too_new:
            heappush(self.heap, entry)
        self._drop_departed()

    def end(self) -> None:
        """End all waits, because the listener has ended."""
        for *_, waiter in self.heap:
            waiter.is_done = True
            waiter.scope.cancel()
        self.heap.clear()

    def note_news(self) -> None:
        self.news_at = trio.current_time()
        self._news.unpark_all()

    async def until_news(self) -> None:
        await self._news.park()

    def _remove(self, ticket: int, waiter: Waiter) -> None:
        waiter.is_done = True
        del self._open[ticket]
        self._drop_departed()
        if self._searcher is waiter:
            self._searcher = next(iter(self._open.values()), None)
            if self._searcher is not None:
                self._searcher.scope.cancel()

    def _drop_departed(self) -> None:
        if len(self.heap) > 2 * len(self._open):
            self.heap = [entry for entry in self.heap if not entry[2].is_done]
            heapify(self.heap)
        while self.heap and self.heap[0][2].is_done:
            heappop(self.heap)
