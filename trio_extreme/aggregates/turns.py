"""A lock for each stream, which exists only while a task holds it or waits for it."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from trio_extreme.net.runs import on_behalf_of


class Turns:
    """Lets the tasks that use one stream go one after another, in the order in which they came."""

    def __init__(self) -> None:
        self._locks: dict[str, trio.Lock] = {}
        self._tasks: Counter[str] = Counter()

    @asynccontextmanager
    async def take(self, stream: str) -> AsyncIterator[None]:
        """Wait for the turn, and keep it during the block. Raises `RuntimeError` if this task has it already."""
        lock = self._locks.setdefault(stream, trio.Lock())
        if lock.statistics().owner is (on_behalf_of.get() or trio.lowlevel.current_task()):
            raise RuntimeError(f"a command for stream {stream!r} cannot wait for itself; use the state that it gets")
        self._tasks[stream] += 1
        try:
            async with lock:
                yield
        finally:
            self._tasks[stream] -= 1
            if not self._tasks[stream]:
                del self._tasks[stream], self._locks[stream]
