"""The limit on how many requests a connection has at once."""

from collections import OrderedDict
from math import inf
from typing import Protocol

import trio

from trio_extreme.errors import TrioExtremeError


class Limited(Protocol):
    """A request, as the limiter sees it."""

    size: int
    error: TrioExtremeError | None

    def wait(self) -> None:
        """It is admitted, and counts against the limits from here on."""

    def failure(self) -> TrioExtremeError:
        """Return the caller's exception for `error`."""
        ...


class RequestLimiter:
    """Limits how many requests are in flight, and how many bytes of them wait to be sent. First come, first served.

    A request that is larger than the limit is admitted when no other bytes wait. The requests keep the counts.
    """

    def __init__(self, max_in_flight: float = inf, max_queued_bytes: float = inf) -> None:
        self._max_in_flight = max_in_flight
        self._max_queued_bytes = max_queued_bytes
        self.in_flight = 0
        self.queued_bytes = 0
        #: Requests that wait for room, each with the event that wakes its caller. An OrderedDict finds its first item
        #: at once, even after many were deleted before it.
        self.waiting: OrderedDict[Limited, trio.Event] = OrderedDict()

    def acquire_nowait(self, request: Limited) -> bool:
        """Admit a request if there is room and no queue; return whether it was admitted."""
        if self.waiting or not self._has_room(request):
            return False
        request.wait()
        return True

    async def acquire(self, request: Limited) -> None:
        """Wait until a request is admitted. Raises its error if it fails before."""
        turn = trio.Event()
        self.waiting[request] = turn
        try:
            await turn.wait()
        except BaseException:
            self.forget(request)
            raise
        # Admitted and cancelled at the same moment: it must not be sent.
        await trio.lowlevel.checkpoint_if_cancelled()
        if request.error is not None:
            raise request.failure()

    def forget(self, request: Limited) -> None:
        """Remove a request from the queue."""
        turn = self.waiting.pop(request, None)
        if turn is not None:
            turn.set()
            # Smaller ones may have waited behind it.
            self.release()

    def release(self) -> None:
        """Admit waiting requests while there is room."""
        while self.waiting:
            request, turn = next(iter(self.waiting.items()))
            if not self._has_room(request):
                return
            del self.waiting[request]
            request.wait()
            turn.set()

    def _has_room(self, request: Limited) -> bool:
        fits = not self.queued_bytes or self.queued_bytes + request.size <= self._max_queued_bytes
        return self.in_flight < self._max_in_flight and fits
