"""The appends of a connection that may have been written without a confirmation.

Before the engine repeats such an append, it looks for the events in the stream. If the stream is missing, it has to
know whether they were soft-deleted with it. Reads over gRPC do not say that, and finding out takes another call, so
`Pages` does it only for the streams that are listed here.
"""

from __future__ import annotations

from collections import OrderedDict

import trio


class UnansweredAppends:
    """The streams of these appends. Each is kept for `seconds` at least, across sessions."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._appends: OrderedDict[bytes, tuple[str, float]] = OrderedDict()

    def __contains__(self, stream: str) -> bool:
        return any(name == stream for name, _ in self._appends.values())

    def add(self, correlation: bytes, stream: str) -> None:
        """Note an append that is being sent, and forget those that have expired."""
        now = trio.current_time()
        self._appends[correlation] = stream, now + self._seconds
        while next(iter(self._appends.values()))[1] < now:
            self._appends.popitem(last=False)

    def remove(self, correlation: bytes) -> None:
        """Forget an append that was confirmed or refused."""
        self._appends.pop(correlation, None)
