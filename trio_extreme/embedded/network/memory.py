"""In-memory streams with back-pressure, like TCP. The streams of `trio.testing` are unbounded and never block."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from operator import index

import trio

CAPACITY = 256 * 1024
"""Bytes that one direction holds, about as many as a socket's buffers."""


@dataclass(slots=True)
class _Pipe:
    """One direction. Its ends share a parking lot, because they never both wait."""

    capacity: int
    #: Not a bytearray, so that a reader that takes everything needs no copy.
    data: bytes = b""
    lot: trio.lowlevel.ParkingLot = field(default_factory=trio.lowlevel.ParkingLot)
    #: True if either end was closed.
    is_closed: bool = False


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
                room = await self._wait_for_room()
                self._outgoing.data += view[:room]
                self._outgoing.lot.unpark_all()
                view = view[room:]

    async def wait_send_all_might_not_block(self) -> None:
        with self._exclusively("sending"):
            await trio.lowlevel.checkpoint()
            await self._wait_for_room()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        most = CAPACITY if max_bytes is None else index(max_bytes)
        if most < 1:
            raise ValueError(f"max_bytes: {max_bytes} must be 1 or more")
        with self._exclusively("receiving"):
            await trio.lowlevel.checkpoint()
            pipe = self._incoming
            while not (pipe.data or pipe.is_closed):
                await pipe.lot.park()
            self._check_open()
            data, pipe.data = pipe.data[:most], pipe.data[most:]
            pipe.lot.unpark_all()
            return data

    async def aclose(self) -> None:
        """Close both directions. The peer can still read the data that was already sent."""
        self._closed = True
        self._incoming.data = b""
        for pipe in (self._incoming, self._outgoing):
            pipe.is_closed = True
            pipe.lot.unpark_all()
        await trio.lowlevel.checkpoint()

    async def _wait_for_room(self) -> int:
        pipe = self._outgoing
        while len(pipe.data) >= pipe.capacity and not pipe.is_closed:
            await pipe.lot.park()
        self._check_outgoing()
        return pipe.capacity - len(pipe.data)  # noqa: ASYNC910 - only waits if the pipe is full

    def _check_outgoing(self) -> None:
        self._check_open()
        if self._outgoing.is_closed:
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
