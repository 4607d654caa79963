"""One late packet does not slow down a connection for long."""

from dataclasses import dataclass

import pytest
import trio

from tests.support.shared_link import open_shared_link
from trio_extreme import Aggregates, EventTypes, NewEvent, open_connection
from trio_extreme.embedded import open_node

PACKET = 1448


@dataclass
class Placed:
    amount: int


class Packets(trio.abc.Stream):
    """The first packet of a response is read before the rest. Once, the rest is a second late."""

    def __init__(self, stream):
        self._stream = stream
        self._rest = b""
        self._delays = iter([1])

    async def receive_some(self, max_bytes=None):
        if data := self._rest:
            await trio.sleep(next(self._delays, 0))
            self._rest = b""
            return data
        data = await self._stream.receive_some(max_bytes)
        self._rest = data[PACKET:]
        return data[:PACKET]

    async def send_all(self, data):
        await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self):
        await self._stream.wait_send_all_might_not_block()

    async def aclose(self):
        await self._stream.aclose()


@pytest.mark.slow
async def test_commands_run_at_full_speed_a_minute_later(autojump_clock):
    async def connect(host, port):
        return Packets(await link.connect(host, port))

    async with (
        open_node(port=None, version="22.10") as node,
        open_shared_link(node.connect, round_trip=0.03) as link,
        open_connection(node.settings, connect=connect) as conn,
    ):
        orders = Aggregates(conn, EventTypes(Placed), initial=lambda: 0, evolve=lambda total, event: total + 1)
        for number in range(20):
            await orders.decide(f"earlier-{number}", lambda _: [Placed(1)])
        await conn.append("prices", [NewEvent("Published", bytes(size)) for size in (2000, 20_000)])
        await conn.read_event("prices", 0)
        await trio.sleep(60)
        await conn.read_event("prices", 1)
        began = trio.current_time()
        async with trio.open_nursery() as commands:
            for number in range(200):
                commands.start_soon(orders.decide, f"order-{number}", lambda _: [Placed(1)])
        assert trio.current_time() - began < 0.5
