"""Lets one coroutine function do a work with either client, in any API.

A work awaits `result_of` each call. A blocking client never suspends it, so it needs no event loop.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from inspect import isawaitable
from operator import attrgetter
from types import ModuleType
from typing import Any, NamedTuple
from uuid import uuid4

import kurrentdbclient as official
import trio

import trio_extreme
from benchmarks.defaults.servers import DATA, TYPE, Servers
from benchmarks.grpc_works import Times
from trio_extreme import ANY, NewEvent, aio, blocking

APIS: dict[str, ModuleType] = {"Trio": trio_extreme, "asyncio": aio, "blocking": blocking}


class Cost(NamedTuple):
    """The seconds of one call or event."""

    clock: float
    processor: float


class Row(NamedTuple):
    """A work, and the APIs in which it is measured."""

    title: str
    work: Callable[[Side], Coroutine[Any, Any, None]]
    apis: tuple[str, ...] = tuple(APIS)


async def result_of(value: Any) -> Any:
    return await value if isawaitable(value) else value


async def listed(events: Any, convert: Callable[[Any], Any] = attrgetter("data")) -> list[Any]:
    """Read all events of a read."""
    if not hasattr(events, "__aiter__"):
        events = await result_of(events)
    if hasattr(events, "__aiter__"):
        return [convert(event) async for event in events]
    return [convert(event) for event in events]


async def next_of(events: Any) -> Any:
    return await anext(events) if hasattr(events, "__anext__") else next(events)


@asynccontextmanager
async def entered(manager: Any) -> AsyncIterator[Any]:
    async with AsyncExitStack() as stack:
        if hasattr(manager, "__aenter__"):
            yield await stack.enter_async_context(manager)
        else:
            yield stack.enter_context(manager)


@dataclass
class Side:
    """One client in one round. kurrentdbclient has no client for Trio, so it uses asyncio there."""

    servers: Servers
    api: str
    is_ours: bool
    #: A new name, for the streams and groups of this round.
    name: str = field(default_factory=lambda: "s" + uuid4().hex)
    times: Times = field(default_factory=Times)
    #: The calls or events that were timed.
    count: int = 1
    conn: Any = None

    @property
    def module(self) -> ModuleType:
        return APIS[self.api]

    @contextmanager
    def timed(self, count: int) -> Iterator[None]:
        self.count = count
        with self.times.measure():
            yield

    @asynccontextmanager
    async def connect(self, url: str | None = None) -> AsyncIterator[Any]:
        if self.is_ours:
            client = self.module.open_connection
        else:
            client = official.KurrentDBClient if self.api == "blocking" else official.AsyncKurrentDBClient
        async with entered(client(url or self.servers.url)) as self.conn:
            if client is official.AsyncKurrentDBClient:
                await self.conn.connect()
            yield self.conn

    def events(self, count: int, data: bytes = DATA) -> list[Any]:
        if self.is_ours:
            return [NewEvent(TYPE, data, is_json=True) for _ in range(count)]
        return [official.NewEvent(TYPE, data) for _ in range(count)]

    async def append(self, stream: str, events: list[Any], expected: int = ANY) -> None:
        if self.is_ours:
            await result_of(self.conn.append(stream, events, expected=expected))
        else:
            states: dict[int, Any] = {
                ANY: official.StreamState.ANY,
                trio_extreme.NO_STREAM: official.StreamState.NO_STREAM,
            }
            version = states.get(expected, expected)
            await result_of(self.conn.append_to_stream(stream, events=events, current_version=version))

    async def subscribe(self, stream: str) -> Any:
        if self.is_ours:
            return entered(self.conn.subscribe(stream))
        return entered(await result_of(self.conn.subscribe_to_stream(stream)))

    def measure(self, row: Row) -> Cost:
        if self.api == "blocking":
            with suppress(StopIteration):
                row.work(self).send(None)
        elif self.api == "Trio" and self.is_ours:
            trio.run(row.work, self)
        else:
            asyncio.run(row.work(self))
        return Cost(self.times.clock[0] / self.count, self.times.processor[0] / self.count)
