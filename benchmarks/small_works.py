"""The work of `benchmarks.small_calls`. Each work is written once, and calls either client through an adapter."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple
from uuid import uuid4

import kurrentdbclient as official
import trio

from benchmarks.grpc_works import DATA, SHORT_STREAM, TYPE, Times, new_events
from trio_extreme import Connection, NewEvent, aio, blocking, open_connection

_LARGE = b"x" * 500_000
_PAUSE = 0.003
"""Seconds between live events, so that each arrives alone."""


@dataclass
class _Ours:
    conn: Connection | aio.Connection

    async def append(self, stream: str, expected: int, data: list[bytes]) -> None:
        await self.conn.append(stream, [NewEvent(TYPE, each) for each in data], expected=expected)

    async def read(self, stream: str) -> list[bytes]:
        return [event.data async for event in self.conn.read_stream(stream)]

    async def subscribe(self, stream: str) -> Any:
        return self.conn.subscribe(stream)


@dataclass
class _Official:
    client: official.AsyncKurrentDBClient

    async def append(self, stream: str, expected: int, data: list[bytes]) -> None:
        events = [official.NewEvent(TYPE, each, content_type="application/octet-stream") for each in data]
        version = official.StreamState.NO_STREAM if expected < 0 else expected
        await self.client.append_to_stream(stream, events=events, current_version=version)

    async def read(self, stream: str) -> list[bytes]:
        return [event.data for event in await self.client.get_stream(stream)]

    async def subscribe(self, stream: str) -> Any:
        return await self.client.subscribe_to_stream(stream)


@asynccontextmanager
async def _open_ours(connect: Callable[[str], Any], url: str) -> AsyncIterator[_Ours]:
    async with connect(url) as conn:
        yield _Ours(conn)


@asynccontextmanager
async def _open_official(url: str) -> AsyncIterator[_Official]:
    async with official.AsyncKurrentDBClient(url) as client:
        await client.connect()
        yield _Official(client)


class Side(NamedTuple):
    """A client: its module, how it connects, and how its event loop runs a coroutine function."""

    module: str
    connect: Callable[[str], AbstractAsyncContextManager[_Ours | _Official]]
    run: Callable[[Callable[[], Any]], None]


SIDES = {
    "Trio": Side("trio_extreme", partial(_open_ours, open_connection), trio.run),
    "asyncio": Side("trio_extreme.aio", partial(_open_ours, aio.open_connection), lambda work: asyncio.run(work())),
    "kurrentdbclient": Side("kurrentdbclient", _open_official, lambda work: asyncio.run(work())),
}


def _feed(url: str, stream: str, count: int) -> None:
    with blocking.open_connection(url) as conn:
        for _ in range(count):
            time.sleep(_PAUSE)
            conn.append(stream, new_events(1))


@dataclass
class Round:
    """One round of one client. Each method prepares its streams, and then times `count` calls or events."""

    side: Side
    url: str
    count: int
    times: Times
    #: Another process, which appends the live events.
    feeder: Executor
    stream: str = field(default_factory=lambda: uuid4().hex)

    async def command(self) -> None:
        streams = [f"{self.stream}{number}" for number in range(self.count)]
        async with self.side.connect(self.url) as client:
            for stream in streams:
                await client.append(stream, -1, [DATA] * SHORT_STREAM)
            with self.times.measure():
                for stream in streams:
                    await client.append(stream, len(await client.read(stream)) - 1, [DATA])

    async def live(self) -> None:
        async with self.side.connect(self.url) as client:
            await client.append(self.stream, -1, [DATA])
            async with await client.subscribe(self.stream) as events:
                await anext(events)
                feeding = self.feeder.submit(_feed, self.url, self.stream, self.count + 1)
                # The time starts once the feeder has connected, and the subscription is live.
                await anext(events)
                with self.times.measure():
                    for _ in range(self.count):
                        assert (await anext(events)).data == DATA
        feeding.result()

    async def subscribe(self) -> None:
        async with self.side.connect(self.url) as client:
            await client.append(self.stream, -1, [DATA] * 5)
            with self.times.measure():
                for _ in range(self.count):
                    async with await client.subscribe(self.stream) as events:
                        assert (await anext(events)).data == DATA

    async def read_large(self) -> None:
        async with self.side.connect(self.url) as client:
            for number in range(self.count):
                await client.append(self.stream, number - 1, [_LARGE])
            with self.times.measure():
                found = await client.read(self.stream)
        assert found == [_LARGE] * self.count

    async def connect(self) -> None:
        with self.times.measure():
            for number in range(self.count):
                async with self.side.connect(self.url) as client:
                    await client.append(self.stream, number - 1, [DATA])
