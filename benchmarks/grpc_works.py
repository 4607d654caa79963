"""The work of `benchmarks.grpc_clients`, written once for each client as its users would write it."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import NamedTuple

import kurrentdbclient as official
import trio

from trio_extreme import Connection, NewEvent, aio, blocking, open_connection

TYPE = "OrderPlaced"
DATA = json.dumps({"text": "x" * 188}).encode()
SHORT_STREAM = 20
ANY = official.StreamState.ANY
BUSY = 0.002
"""Seconds for which the task beside a client computes before it yields."""


class Work(NamedTuple):
    """A row of the table."""

    name: str
    #: The method of each client below.
    method: str
    #: Events, or rounds of reading and appending.
    total: int
    #: Tasks that append, and the events in each of their appends.
    tasks: int = 1
    batch: int = 1
    is_delayed: bool = False
    #: True for asyncio's clients, beside a task that keeps their loop busy.
    is_busy: bool = False
    #: Multiplies the rounds. Many short ones suffer less from changes in the machine's speed.
    turns: int = 1

    @property
    def appends(self) -> range:
        """The appends of one task."""
        return range(self.total // self.tasks // self.batch)


class Times:
    """The seconds of each round, by the clock and of the processor."""

    def __init__(self) -> None:
        self.clock: list[float] = []
        self.processor: list[float] = []

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Time one round."""
        self.start()
        yield
        self.stop()

    def start(self) -> None:
        """Begin a round, or begin it again."""
        self._began = time.perf_counter(), time.process_time()

    def stop(self) -> None:
        clock, processor = self._began
        self.clock.append(time.perf_counter() - clock)
        self.processor.append(time.process_time() - processor)


def new_events(count: int) -> list[NewEvent]:
    return [NewEvent(TYPE, DATA, is_json=True) for _ in range(count)]


def _official_events(count: int) -> list[official.NewEvent]:
    return [official.NewEvent(TYPE, DATA) for _ in range(count)]


@dataclass
class _Ours:
    conn: Connection | aio.Connection
    stream: str
    work: Work

    async def read(self) -> None:
        assert sum([event.data == DATA async for event in self.conn.read_stream(self.stream)]) == self.work.total

    async def read_one(self) -> None:
        for _ in range(self.work.total):
            assert (await self.conn.read_event(self.stream, 0)).data == DATA

    async def catch_up(self) -> None:
        async with self.conn.subscribe(self.stream) as events:
            async for event in events:
                assert event.data == DATA
                if event.number == self.work.total - 1:
                    break

    async def load_and_append(self) -> None:
        for number in range(self.work.total):
            stream = f"{self.stream}{number}"
            last = sum([event.data == DATA async for event in self.conn.read_stream(stream)]) - 1
            await self.conn.append(stream, new_events(1), expected=last)

    async def append(self) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(self.work.tasks):
                nursery.start_soon(self._append_in_turn)

    async def _append_in_turn(self) -> None:
        for _ in self.work.appends:
            await self.conn.append(self.stream, new_events(self.work.batch))


class _OursAsyncio(_Ours):
    async def append(self) -> None:
        await asyncio.gather(*(self._append_in_turn() for _ in range(self.work.tasks)))


@dataclass
class _OursBlocking:
    conn: blocking.Connection
    stream: str
    work: Work

    def read(self) -> None:
        assert sum(event.data == DATA for event in self.conn.read_stream(self.stream)) == self.work.total

    def read_one(self) -> None:
        for _ in range(self.work.total):
            assert self.conn.read_event(self.stream, 0).data == DATA

    def catch_up(self) -> None:
        with self.conn.subscribe(self.stream) as events:
            for event in events:
                assert event.data == DATA
                if event.number == self.work.total - 1:
                    break

    def load_and_append(self) -> None:
        for number in range(self.work.total):
            stream = f"{self.stream}{number}"
            last = sum(event.data == DATA for event in self.conn.read_stream(stream)) - 1
            self.conn.append(stream, new_events(1), expected=last)

    def append(self) -> None:
        def in_turn(_task: int) -> None:
            for _ in self.work.appends:
                self.conn.append(self.stream, new_events(self.work.batch))

        with ThreadPoolExecutor(self.work.tasks) as threads:
            list(threads.map(in_turn, range(self.work.tasks)))


@dataclass
class _Official:
    client: official.KurrentDBClient
    stream: str
    work: Work

    def read(self) -> None:
        assert sum(event.data == DATA for event in self.client.read_stream(self.stream)) == self.work.total

    def read_one(self) -> None:
        for _ in range(self.work.total):
            assert self.client.get_stream(self.stream, stream_position=0, limit=1)[0].data == DATA

    def catch_up(self) -> None:
        with self.client.subscribe_to_stream(self.stream) as events:
            for event in events:
                assert event.data == DATA
                if event.stream_position == self.work.total - 1:
                    break

    def load_and_append(self) -> None:
        for number in range(self.work.total):
            stream = f"{self.stream}{number}"
            last = sum(event.data == DATA for event in self.client.read_stream(stream)) - 1
            self.client.append_to_stream(stream, events=_official_events(1), current_version=last)

    def append(self) -> None:
        def in_turn(_task: int) -> None:
            for _ in self.work.appends:
                self.client.append_to_stream(self.stream, events=_official_events(self.work.batch), current_version=ANY)

        with ThreadPoolExecutor(self.work.tasks) as threads:
            list(threads.map(in_turn, range(self.work.tasks)))


@dataclass
class _OfficialAsyncio:
    client: official.AsyncKurrentDBClient
    stream: str
    work: Work

    async def read(self) -> None:
        events = await self.client.read_stream(self.stream)
        assert sum([event.data == DATA async for event in events]) == self.work.total

    async def read_one(self) -> None:
        for _ in range(self.work.total):
            assert (await self.client.get_stream(self.stream, stream_position=0, limit=1))[0].data == DATA

    async def catch_up(self) -> None:
        async with await self.client.subscribe_to_stream(self.stream) as events:
            async for event in events:
                assert event.data == DATA
                if event.stream_position == self.work.total - 1:
                    break

    async def load_and_append(self) -> None:
        for number in range(self.work.total):
            stream = f"{self.stream}{number}"
            last = sum([event.data == DATA async for event in await self.client.read_stream(stream)]) - 1
            await self.client.append_to_stream(stream, events=_official_events(1), current_version=last)

    async def append(self) -> None:
        async def in_turn() -> None:
            for _ in self.work.appends:
                events = _official_events(self.work.batch)
                await self.client.append_to_stream(self.stream, events=events, current_version=ANY)

        await asyncio.gather(*(in_turn() for _ in range(self.work.tasks)))


async def _run_ours(url: str, stream: str, work: Work, times: Times) -> None:
    async with open_connection(url) as conn:
        await conn.last_number(stream)
        with times.measure():
            await getattr(_Ours(conn, stream, work), work.method)()
        assert work.method != "append" or await conn.last_number(stream) == work.total - 1


async def _run_ours_asyncio(url: str, stream: str, work: Work, times: Times) -> None:
    async with aio.open_connection(url) as conn, _busy_loop(work):
        await conn.last_number(stream)
        with times.measure():
            await getattr(_OursAsyncio(conn, stream, work), work.method)()
        assert work.method != "append" or await conn.last_number(stream) == work.total - 1


def _run_ours_blocking(url: str, stream: str, work: Work, times: Times) -> None:
    with blocking.open_connection(url) as conn:
        conn.last_number(stream)
        with times.measure():
            getattr(_OursBlocking(conn, stream, work), work.method)()
        assert work.method != "append" or conn.last_number(stream) == work.total - 1


@asynccontextmanager
async def _busy_loop(work: Work) -> AsyncIterator[None]:
    """Keep asyncio's loop busy during the block, if the work asks for that."""

    async def compute() -> None:
        while work.is_busy:
            end = time.perf_counter() + BUSY
            while time.perf_counter() < end:
                pass
            await asyncio.sleep(0)

    async with asyncio.TaskGroup() as tasks:
        computing = tasks.create_task(compute())
        yield
        computing.cancel()


def _run_official(url: str, stream: str, work: Work, times: Times) -> None:
    with official.KurrentDBClient(url) as client:
        client.get_current_version(stream)
        with times.measure():
            getattr(_Official(client, stream, work), work.method)()
        assert work.method != "append" or client.get_current_version(stream) == work.total - 1


async def _run_official_asyncio(url: str, stream: str, work: Work, times: Times) -> None:
    async with official.AsyncKurrentDBClient(url) as client, _busy_loop(work):
        await client.connect()
        await client.get_current_version(stream)
        with times.measure():
            await getattr(_OfficialAsyncio(client, stream, work), work.method)()
        assert work.method != "append" or await client.get_current_version(stream) == work.total - 1


CLIENTS: dict[str, Callable[[str, str, Work, Times], None]] = {
    "Trio": lambda *args: trio.run(_run_ours, *args),
    "aio": lambda *args: asyncio.run(_run_ours_asyncio(*args)),
    "blocking": _run_ours_blocking,
    "kurrentdbclient": _run_official,
    "kurrentdbclient, asyncio": lambda *args: asyncio.run(_run_official_asyncio(*args)),
}
BRIDGED_APIS = {"aio": "kurrentdbclient, asyncio", "blocking": "kurrentdbclient"}
"""Each API, with the official client of its kind."""
