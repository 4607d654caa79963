"""A network between a client and a node that is slow, and counts its bytes."""

from contextlib import asynccontextmanager, suppress
from math import inf

import trio

from trio_extreme.embedded.network.memory import memory_connection
from trio_extreme.net.nursery import open_plain_nursery

PACKET = 16_384


class Link:
    """`connect` is for `open_connection`. The attributes may be changed at any time."""

    def __init__(self, connect, nursery, round_trip, rate):
        #: Seconds there and back.
        self.round_trip = round_trip
        #: Bytes a second, for each connection and direction.
        self.rate = rate
        #: The bytes that have reached the node, and the client.
        self.uploaded, self.downloaded = bytearray(), 0
        self.connections = 0
        self._connect = connect
        self._nursery = nursery

    async def connect(self, host, port):
        server = await self._connect(host, port)
        self.connections += 1
        ours, theirs = memory_connection()
        self._nursery.start_soon(self._carry, ours, server, self.uploaded.extend)
        self._nursery.start_soon(self._carry, server, ours, self._count_download)
        return theirs

    def _count_download(self, data):
        self.downloaded += len(data)

    async def _carry(self, source, target, count):
        put, under_way = trio.open_memory_channel(inf)

        async def deliver():
            async with target:
                with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                    async for due, data in under_way:
                        await trio.sleep_until(due)
                        count(data)
                        await target.send_all(data)

        self._nursery.start_soon(deliver)
        with put, suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while data := await source.receive_some(None if self.rate == inf else PACKET):
                await trio.sleep(len(data) / self.rate)
                put.send_nowait((trio.current_time() + self.round_trip / 2, data))


@asynccontextmanager
async def open_link(connect, *, round_trip=0.0, rate=inf):
    async with open_plain_nursery() as nursery:
        yield Link(connect, nursery, round_trip, rate)
        nursery.cancel_scope.cancel()
