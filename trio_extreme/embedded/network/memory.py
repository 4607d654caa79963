"""In-memory streams with back-pressure, like TCP. The streams of `trio.testing` are unbounded and never block."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from operator import index

import trio

CAPACITY = 256 * 1024
"""Bytes that one direction holds, about as many as a socket's buffers."""


class _Pipe:
    """One direction. Its ends share a parking lot, because they never both wait."""

    __slots__ = ("chunks", "ended", "lot", "room", "unread")

    def __init__(self, capacity: int) -> None:
        self.chunks: deque[bytes] = deque()
        self.room = capacity
        self.lot = trio.lowlevel.ParkingLot()
        #: Nothing more will be sent.
        self.ended = False
        #: Nothing more will be received.
        self.unread = False

    def put(self, chunk: bytes) -> None:
        self.chunks.append(chunk)
        self.room -= len(chunk)
        self.lot.unpark_all()

    def get(self, max_bytes: int) -> bytes:
        parts: list[bytes] = []
        while self.chunks and max_bytes:
            chunk = self.chunks.popleft()
            if len(chunk) > max_bytes:
                self.chunks.appendleft(chunk[max_bytes:])
                chunk = chunk[:max_bytes]
            max_bytes -= len(chunk)
            self.room += len(chunk)
            parts.append(chunk)
        self.lot.unpark_all()
        return b"".join(parts)


class MemoryStream(trio.abc.Stream):
    """One end of a connection in memory; `memory_connection` makes both. See `trio.abc.Stream`."""

    def __init__(self, incoming: _Pipe, outgoing: _Pipe) -> None:
        self._incoming = incoming
        self._outgoing = outgoing
        self._closed = False
        self._busy: set[str] = set()

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send all data. As with a socket, a cancelled call may have sent a part."""
        with self._exclusively("sending"):
            await trio.lowlevel.checkpoint()
            self._check_outgoing()
            view = memoryview(data)
            while view:
                await self._wait_for_room()
                part = view[: self._outgoing.room]
                self._outgoing.put(bytes(part))
                view = view[len(part) :]

    async def wait_send_all_might_not_block(self) -> None:
        """Wait until there is room for a byte."""
        with self._exclusively("sending"):
            await trio.lowlevel.checkpoint()
            await self._wait_for_room()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return some bytes, or `b""` at the end of the stream."""
        most = CAPACITY if max_bytes is None else index(max_bytes)
        if most < 1:
            raise ValueError(f"max_bytes: {max_bytes} must be 1 or more")
        with self._exclusively("receiving"):
            await trio.lowlevel.checkpoint()
            pipe = self._incoming
            while True:
                self._check_open()
                if pipe.chunks:
                    return pipe.get(most)
                if pipe.ended:
                    return b""
                await pipe.lot.park()

    async def aclose(self) -> None:
        """Close both directions. The peer can still read the data that was already sent."""
        if not self._closed:
            self._closed = True
            self._outgoing.ended = True
            self._incoming.unread = True
            self._incoming.chunks.clear()
            for pipe in (self._incoming, self._outgoing):
                pipe.lot.unpark_all()
        await trio.lowlevel.checkpoint()

    async def _wait_for_room(self) -> None:  # noqa: ASYNC910 - only waits if the pipe is full
        self._check_outgoing()
        while self._outgoing.room <= 0:
            await self._outgoing.lot.park()
            self._check_outgoing()

    def _check_outgoing(self) -> None:
        self._check_open()
        if self._outgoing.unread:
            raise trio.BrokenResourceError("the other end is closed")

    def _check_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this end was closed")

    @contextmanager
    def _exclusively(self, action: str) -> Iterator[None]:
        if action in self._busy:
            raise trio.BusyResourceError(f"another task is {action} on this stream")
        self._busy.add(action)
        try:
            yield
        finally:
            self._busy.remove(action)


def memory_connection(capacity: int = CAPACITY) -> tuple[MemoryStream, MemoryStream]:
    """Return both ends of a new connection. Each direction holds `capacity` bytes."""
    there, back = _Pipe(capacity), _Pipe(capacity)
    return MemoryStream(back, there), MemoryStream(there, back)
