"""A link with latency and a bandwidth that all its connections share. It needs nothing but Trio."""

from contextlib import asynccontextmanager, suppress
from math import inf

import trio

PACKET = 16_384


class SharedLink:
    """Responses arrive `round_trip` seconds late, at up to `rate` bytes a second. Pass `connect` to a connection."""

    def __init__(self, connect, nursery, round_trip, rate):
        self.round_trip = round_trip
        self.rate = rate
        self._connect = connect
        self._nursery = nursery
        self._free_at = 0.0

    async def connect(self, host, port):
        stream = _Downlink(await self._connect(host, port), self)
        self._nursery.start_soon(stream.carry)
        return stream

    async def transmit(self, size):
        """Wait until the link has carried this many more bytes."""
        self._free_at = max(self._free_at, trio.current_time()) + size / self.rate
        await trio.sleep_until(self._free_at)


class _Downlink(trio.abc.Stream):
    def __init__(self, inner, link):
        self._inner = inner
        self._link = link
        self._put, self._under_way = trio.open_memory_channel(inf)
        self._scope = trio.CancelScope()
        self._due = 0.0
        self._rest = b""

    async def carry(self):
        link = self._link
        with self._scope, self._put, suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while data := await self._inner.receive_some(2**20 if link.rate == inf else PACKET):
                if link.rate < inf:
                    await link.transmit(len(data))
                self._put.send_nowait((trio.current_time() + link.round_trip, data))

    async def receive_some(self, max_bytes=None):
        if not self._rest:
            with suppress(trio.EndOfChannel):
                self._due, self._rest = await self._under_way.receive()
        await trio.sleep_until(self._due)
        data = self._rest[:max_bytes]
        self._rest = self._rest[len(data) :]
        return data

    async def send_all(self, data):
        await self._inner.send_all(data)

    async def wait_send_all_might_not_block(self):
        await self._inner.wait_send_all_might_not_block()

    async def aclose(self):
        self._scope.cancel()
        await self._inner.aclose()


@asynccontextmanager
async def open_shared_link(connect, *, round_trip=0.0, rate=inf):
    async with trio.open_nursery() as nursery:
        yield SharedLink(connect, nursery, round_trip, rate)
        nursery.cancel_scope.cancel()
