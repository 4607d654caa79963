"""Reads over a simulated link, and their round trips."""

from contextlib import asynccontextmanager
from math import inf

import trio

from tests.support.helpers import assert_nothing_left
from tests.support.shared_link import open_shared_link
from trio_extreme import NewEvent, open_connection

ROUND_TRIP = 0.05


@asynccontextmanager
async def over_link(node, rate=inf, **options):
    """Yield a connection and its link."""
    settings = node.settings.replace(reconnect_delay=0, **options)
    async with (
        open_shared_link(node.connect, round_trip=ROUND_TRIP, rate=rate) as link,
        open_connection(settings, connect=link.connect) as conn,
    ):
        yield conn, link
        assert_nothing_left(conn)


async def fill(conn, stream, count, size):
    for first in range(0, count, 40):
        await conn.append(stream, [NewEvent("Noted", b"x" * size) for _ in range(min(40, count - first))])


async def read(conn, stream, **options):
    return sum([len(page) async for page in conn.read_stream(stream, **options).pages()])


async def round_trips(count, start):
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(start)
    return round((trio.current_time() - began) / ROUND_TRIP)
