"""The timers of a node."""

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count

import trio


class Scheduler:
    """Runs timers in one task. Unlike separate tasks, timers that are due together run in a fixed order."""

    def __init__(self) -> None:
        self._calls: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()
        self._sleep = trio.CancelScope()

    def after(self, seconds: float, call: Callable[[], None]) -> None:
        """Schedule a call. It never runs synchronously, even with 0 seconds."""
        due = trio.current_time() + seconds
        heappush(self._calls, (due, next(self._numbers), call))
        self._sleep.deadline = min(self._sleep.deadline, due)

    async def run(self) -> None:
        """Make the calls, until cancelled."""
        while True:
            self._sleep = trio.CancelScope(deadline=self._calls[0][0] if self._calls else float("inf"))
            with self._sleep:
                await trio.sleep_forever()
            while self._calls and self._calls[0][0] <= trio.current_time():
                heappop(self._calls)[2]()
