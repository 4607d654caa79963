"""The histories of the streams that were used last."""

from __future__ import annotations

from collections import OrderedDict
from typing import Generic, TypeVar

from trio_extreme.aggregates.history import History

S = TypeVar("S")
E = TypeVar("E")


class Cache(Generic[S, E]):
    """Keeps histories with up to `limit` events in all. Each event may be a command that has to be kept."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._size = 0
        self._histories: OrderedDict[str, History[S, E]] = OrderedDict()

    def take(self, stream: str) -> History[S, E] | None:
        """Remove the history of a stream and return it, so that its size can change."""
        history = self._histories.pop(stream, None)
        if history is not None:
            self._size -= history.size
        return history

    def put(self, history: History[S, E]) -> None:
        """Keep a history if it has events and fits, and drop the oldest ones to make room."""
        if 0 < history.size <= self._limit:
            self._histories[history.stream] = history
            self._size += history.size
            while self._size > self._limit:
                self.take(next(iter(self._histories)))
