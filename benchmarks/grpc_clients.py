"""`python -m benchmarks.grpc_clients`: this library and kurrentdbclient side by side, as a Markdown table.

An embedded node (26.1, in memory, no TLS) runs in another process. The clients take turns and do the same work with the
same events, each on one connection that is already open. The best round counts, and the ratio is to the faster of
kurrentdbclient's two clients. Processor time is that of the client's process, with all its threads.

`--compression` measures instead what gzip saves and costs. gRPC compresses each event alone.
"""

from __future__ import annotations

import argparse
import asyncio
import gzip
import json
import sys
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from random import Random
from timeit import repeat
from typing import TYPE_CHECKING, NamedTuple
from uuid import uuid4

import kurrentdbclient as official
import trio

from benchmarks.peer import running
from trio_extreme import NewEvent, open_connection
from trio_extreme.grpc.messages import streams
from trio_extreme.testing.threaded import serve_event_store

if TYPE_CHECKING:
    from collections.abc import Iterator

TYPE = "OrderPlaced"
DATA = json.dumps({"text": "x" * 188}).encode()
ANY = official.StreamState.ANY


class Work(NamedTuple):
    """A row of the table. Without `tasks` it reads; otherwise each task appends `batch` events per call."""

    name: str
    aim: float
    events: int
    tasks: int = 0
    batch: int = 1

    @property
    def calls(self) -> range:
        """The appends of one task."""
        return range(self.events // self.tasks // self.batch)


WORKS = [
    Work("read a stream", 3, 20_000),
    Work("appends in turn", 1.5, 1000, tasks=1),
    Work("appends, 100 at a time", 1.5, 2000, tasks=100),
    Work("appends of 100 events", 1.5, 10_000, tasks=1, batch=100),
]


class Times:
    """The shortest of several rounds, in seconds of the clock and of the processor."""

    clock = processor = float("inf")

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Time one round."""
        clock, processor = time.perf_counter(), time.process_time()
        yield
        self.clock = min(self.clock, time.perf_counter() - clock)
        self.processor = min(self.processor, time.process_time() - processor)


async def _ours(url: str, stream: str, work: Work, times: Times) -> None:
    async def append() -> None:
        for _ in work.calls:
            await conn.append(stream, [NewEvent(TYPE, DATA, is_json=True) for _ in range(work.batch)])

    async with open_connection(url) as conn:
        await conn.last_number(stream)
        with times.measure():
            if work.tasks:
                async with trio.open_nursery() as nursery:
                    for _ in range(work.tasks):
                        nursery.start_soon(append)
            else:
                assert sum([event.data == DATA async for event in conn.read_stream(stream)]) == work.events
        assert await conn.last_number(stream) == work.events - 1


def _official(url: str, stream: str, work: Work, times: Times) -> None:
    def append(_: int) -> None:
        for _ in work.calls:
            events = [official.NewEvent(TYPE, DATA) for _ in range(work.batch)]
            client.append_to_stream(stream, events=events, current_version=ANY)

    with official.KurrentDBClient(url) as client, ThreadPoolExecutor(work.tasks or 1) as threads:
        client.get_current_version(stream)
        with times.measure():
            if work.tasks:
                list(threads.map(append, range(work.tasks)))
            else:
                assert sum(event.data == DATA for event in client.read_stream(stream)) == work.events
        assert client.get_current_version(stream) == work.events - 1


async def _official_asyncio(url: str, stream: str, work: Work, times: Times) -> None:
    async def append() -> None:
        for _ in work.calls:
            events = [official.NewEvent(TYPE, DATA) for _ in range(work.batch)]
            await client.append_to_stream(stream, events=events, current_version=ANY)

    async with official.AsyncKurrentDBClient(url) as client:
        await client.connect()
        await client.get_current_version(stream)
        with times.measure():
            if work.tasks:
                await asyncio.gather(*(append() for _ in range(work.tasks)))
            else:
                assert sum([event.data == DATA async for event in await client.read_stream(stream)]) == work.events
        assert await client.get_current_version(stream) == work.events - 1


CLIENTS = {
    "trio_extreme": lambda *args: trio.run(_ours, *args),
    "kurrentdbclient": _official,
    "kurrentdbclient, asyncio": lambda *args: asyncio.run(_official_asyncio(*args)),
}


def _row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def _compare(url: str, rounds: int) -> None:
    trio.run(_ours, url, "read", WORKS[0]._replace(tasks=1, batch=100), Times())
    _row("events a second (processor time for each)", *CLIENTS, "ratio", "aim")
    print("|---" + "|--:" * 5 + "|")
    for work in WORKS:
        results = [Times() for _ in CLIENTS]
        for _ in range(rounds):
            for run, times in zip(CLIENTS.values(), results, strict=True):
                run(url, uuid4().hex[:12] if work.tasks else "read", work, times)
        ours, *theirs = results
        ratio = min(one.clock for one in theirs) / ours.clock
        by_processor = min(one.processor for one in theirs) / ours.processor
        cells = [f"{work.events / one.clock:,.0f} ({one.processor / work.events * 1e6:,.0f} µs)" for one in results]
        aim = f"{work.aim:g}{', missed' if ratio < work.aim else ''}"
        _row(work.name, *cells, f"{ratio:.1f} ({by_processor:.1f})", aim)


def _answer(data: bytes) -> bytes:
    """Return the message in which a server sends an event."""
    event = {
        "id": {"structured": {"most_significant_bits": uuid4().int >> 65, "least_significant_bits": uuid4().int >> 65}},
        "stream_identifier": {"stream_name": b"order-4711"},
        "commit_position": 123_456_789,
        "prepare_position": 123_456_789,
        "metadata": {"type": TYPE, "content-type": "application/json", "created": str(time.time_ns() // 100)},
        "data": data,
    }
    return streams.ReadResp(event={"event": event}).SerializeToString()


def _compress(name: str, plain: bytes) -> None:
    zipped = gzip.compress(plain, 1)
    server, client = (
        min(repeat(step, timer=time.process_time, number=100)) / 100 * 1e6
        for step in (lambda: gzip.compress(plain, 1), lambda: zlib.decompress(zipped, wbits=31))
    )
    # On a faster network, sending the saved bytes takes less time than zipping and unzipping.
    speed = 8 * (len(plain) - len(zipped)) / (server + client)
    pays = f"{speed:,.0f} Mbit/s" if speed > 0 else "never"
    _row(name, f"{len(plain):,}", f"{len(zipped):,}", f"{server:,.0f} µs", f"{client:,.0f} µs", pays)


def _measure_compression() -> None:
    random = Random(0)  # noqa: S311 - sample data
    _row("an event", "bytes", "with gzip", "zipping", "unzipping", "pays on a network below")
    print("|---" + "|--:" * 5 + "|")
    for count in (2, 10, 100, 1000):
        items = [
            {"article": random.randbytes(16).hex(), "quantity": random.randrange(9), "cents": random.randrange(9999)}
            for _ in range(count)
        ]
        _compress(f"JSON, an order of {count:,} items", _answer(json.dumps(items).encode()))
    _compress("random bytes", _answer(random.randbytes(10_000)))


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.grpc_clients", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="how often each client runs (default %(default)s)")
    parser.add_argument("--compression", action="store_true", help="measure gzip instead")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.serve:
        with serve_event_store() as server:
            print(server.settings.http_port, flush=True)
            # The parent process holds the other end.
            sys.stdin.read()
    elif arguments.compression:
        _measure_compression()
    else:
        with running("benchmarks.grpc_clients", "--serve") as (port, _):
            _compare(f"kurrentdb://127.0.0.1:{port}?tls=false", arguments.rounds)


if __name__ == "__main__":
    _main()
