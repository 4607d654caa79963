"""The send queue of a session: urgent frames first, then requests in order.

Callers put, the writer takes. A memory channel joins them. It holds requests, not bytes, so that a request whose caller
has gone is not sent.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from math import inf
from typing import Any

import trio

from trio_extreme.engine.pending import PendingRequest
from trio_extreme.tcp.batch import PendingFrames
from trio_extreme.wire.framing import encode_head

BATCH_SIZE = 65_536
"""Bytes joined into one send. Above it, joining costs more than the call that it saves."""

MAX_URGENT = 10_000


class Outbox:
    """The writer's queue. Urgent frames wait for the send under way, but never for requests."""

    def __init__(self, attempt_timeout: float) -> None:
        self._put, self._requests = trio.open_memory_channel["PendingRequest[Any] | None"](inf)
        self.put: Callable[[PendingRequest[Any]], None] = self._put.send_nowait
        self._urgent: list[bytes] = []
        self._joined: list[Callable[[], Iterable[bytes]]] = []
        self._rest = b""
        #: True while the writer waits, and has nothing to send but requests that were put since.
        self.is_idle = False
        self._attempt_timeout = attempt_timeout
        self._idle = trio.Event()

    def put_urgent(self, frame: bytes) -> None:
        """Queue a frame before all requests."""
        self.is_idle = False
        self._urgent.append(frame)
        # The writer waits on one channel only; an empty item wakes it.
        if len(self._urgent) == 1:
            self._put.send_nowait(None)

    def put_joined(self, make: Callable[[], Iterable[bytes]]) -> None:
        """Queue frames before all others. They are made when the writer takes them, so more can be added until then."""
        self.is_idle = False
        self._joined.append(make)
        if len(self._joined) == 1:
            self._put.send_nowait(None)

    def put_rest(self, rest: bytes) -> None:
        """Queue the rest of a frame whose beginning was sent while the writer was idle."""
        self.is_idle = False
        self._rest = rest
        self._put.send_nowait(None)

    @property
    def crowded(self) -> bool:
        """True if urgent frames pile up, which means that the peer does not read."""
        return len(self._urgent) >= MAX_URGENT

    async def take(self) -> tuple[bytes, int]:
        """Wait for something to send, and return the bytes for the socket and the number of frames.

        Takes all urgent frames, then requests until there are `BATCH_SIZE` bytes. The result is empty if all callers
        have gone.
        """
        try:
            request = self._requests.receive_nowait()
        except trio.WouldBlock:
            self._idle.set()
            self.is_idle = True
            request = await self._requests.receive()
            self.is_idle = False
        now = trio.current_time()
        parts = [self._rest]
        self._rest = b""
        frames = 0
        size = 0
        if self._joined or self._urgent:
            # Acks before urgent frames: an unsubscribe must not overtake them.
            urgent = [frame for make in self._joined for frame in make()] + self._urgent
            self._joined = []
            self._urgent = []
            parts += urgent
            frames = len(urgent)
            size = sum(map(len, urgent))
        while True:
            # A request that was handed over just when the session ended waits for the next one.
            if request is not None and request.send(now, self._attempt_timeout):
                payload = request.payload
                if request.__class__ is PendingFrames:
                    parts.append(payload)
                    frames += len(request.correlations)  # pyright: ignore[reportAttributeAccessIssue]
                else:
                    head = encode_head(request.command, request.correlation, len(payload), request.credentials.data)
                    parts += (head, payload)
                    frames += 1
                size += request.size
            if size >= BATCH_SIZE:
                break
            try:
                request = self._requests.receive_nowait()
            except trio.WouldBlock:
                break
        return b"".join(parts), frames  # noqa: ASYNC910 - the writer sends next

    def close(self) -> None:
        """Drop all that is queued: the session has ended."""
        with suppress(trio.WouldBlock):
            while True:
                self._requests.receive_nowait()
        self._urgent.clear()
        self._joined.clear()
        self._idle.set()

    async def flushed(self) -> None:
        """Wait until all that is queued at this moment was given to the socket."""
        # An event that is not set may have other tasks waiting for it.
        if self._idle.is_set():
            self._idle = trio.Event()
        self._put.send_nowait(None)
        await self._idle.wait()
