"""`python -m benchmarks.grpc_clients`: this library and kurrentdbclient side by side, as Markdown tables.

An embedded node (26.1, in memory, no TLS) runs in another process. The clients take turns and do the same work with the
same events, each on one connection that is already open. The median round counts. The first table compares Trio with
the faster of kurrentdbclient's two clients, the second each API with the client of its kind and with Trio. Processor
time is that of the client's process, with all its threads. For the rows with a delay, a relay in a third process holds
the bytes back.

`--compression` measures instead what gzip saves and costs. gRPC compresses each event alone.
"""

import argparse
import gzip
import json
import sys
import time
import zlib
from contextlib import suppress
from math import inf
from random import Random
from statistics import median
from timeit import repeat
from uuid import uuid4

import trio

from benchmarks.grpc_works import BRIDGED_APIS, CLIENTS, SHORT_STREAM, TYPE, Times, Work, new_events
from benchmarks.peer import running
from trio_extreme import open_connection
from trio_extreme.grpc.messages import streams
from trio_extreme.testing.threaded import serve_event_store

WORKS = [
    Work("read a stream", "read", 20_000),
    Work("read one event", "read_one", 200, turns=7),
    Work("catch up", "catch_up", 20_000),
    Work("read 20 events, then append one", "load_and_append", 150),
    Work("appends in turn", "append", 150, turns=7),
    Work("appends, 100 at a time", "append", 1000, tasks=100),
    Work("appends of 100 events", "append", 10_000, batch=100),
    Work("read a stream", "read", 20_000, is_delayed=True),
    Work("catch up", "catch_up", 20_000, is_delayed=True),
    Work("read 20 events, then append one", "load_and_append", 10, is_delayed=True),
    Work("read a stream", "read", 5000, is_busy=True),
    Work("read 20 events, then append one", "load_and_append", 10, is_busy=True),
    Work("appends in turn", "append", 50, is_busy=True),
]
DELAY = 0.03
"""Seconds that the relay adds to a round trip."""
LONG_STREAM = "long"


async def _prepare(url: str, work: Work) -> str:
    """Create what one round needs, and return the name of its stream."""
    stream = f"{LONG_STREAM}{work.total}" if work.method in ("read", "read_one", "catch_up") else uuid4().hex[:12]
    async with open_connection(url) as conn:
        if work.method == "load_and_append":
            for number in range(work.total):
                await conn.append(f"{stream}{number}", new_events(SHORT_STREAM))
        elif work.method != "append" and await conn.last_number(stream) is None:
            for _ in range(max(1, work.total // 500)):
                await conn.append(stream, new_events(500))
    return stream


def _row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def _measure(url: str, delayed_url: str, work: Work, rounds: int) -> dict[str, Times]:
    """Return the times of each client that does this work."""
    if work.is_busy:
        names = ["aio", BRIDGED_APIS["aio"]]
    else:
        names = [name for name in CLIENTS if not (work.is_delayed and name in BRIDGED_APIS)]
    results = {name: Times() for name in names}
    for _ in range(rounds * work.turns):
        for name, times in results.items():
            CLIENTS[name](delayed_url if work.is_delayed else url, trio.run(_prepare, url, work), work, times)
    return results


def _compare_on_trio(measured: dict[Work, dict[str, Times]]) -> None:
    names = ["Trio", *reversed(BRIDGED_APIS.values())]
    _row("a second (processor time for each)", *names, "ratio by the clock", "by processor time")
    print("|---" + "|--:" * 5 + "|")
    for work, results in measured.items():
        if work.is_busy:
            continue
        ours, *theirs = shown = [results[name] for name in names]
        cells = [f"{_rate(work, one)} ({median(one.processor) / work.total * 1e6:,.0f} µs)" for one in shown]
        by_clock = _ratio(ours.clock, *[one.clock for one in theirs])
        _row(_name(work), *cells, by_clock, _ratio(ours.processor, *[one.processor for one in theirs]))


def _compare_apis(measured: dict[Work, dict[str, Times]]) -> None:
    ratios = "to kurrentdbclient", "by processor time", "to Trio"
    _row("a second", *[cell for api in BRIDGED_APIS for cell in (f"`{api}`", *ratios)])
    print("|---" + "|--:" * 8 + "|")
    for work, results in measured.items():
        if work.is_delayed:
            continue
        cells = []
        for api, official in BRIDGED_APIS.items():
            if api not in results:
                cells += [""] * 4
                continue
            ours = results[api]
            theirs = results[official]
            cells += [_rate(work, ours), _ratio(ours.clock, theirs.clock), _ratio(ours.processor, theirs.processor)]
            cells.append(_ratio(ours.clock, results["Trio"].clock) if "Trio" in results else "")
        _row(_name(work), *cells)


def _name(work: Work) -> str:
    if work.is_busy:
        return f"{work.name}, beside a busy task"
    return f"{work.name}, {DELAY * 1000:g} ms away" if work.is_delayed else work.name


def _rate(work: Work, times: Times) -> str:
    return f"{work.total / median(times.clock):,.0f}"


def _ratio(ours: list[float], *theirs: list[float]) -> str:
    """Return the median and the range, over the rounds, of how much longer the fastest of the others took."""
    ratios = [other / own for own, other in zip(ours, min(theirs, key=median), strict=True)]
    return f"{median(ratios):.2f} ({min(ratios):.2f}–{max(ratios):.2f})"


async def _relay(port: int, delay: float) -> None:
    """Pass connections on to this port with a delay, until the parent process closes our input."""

    async def carry(source: trio.abc.Stream, target: trio.abc.Stream, nursery: trio.Nursery) -> None:
        put, under_way = trio.open_memory_channel[tuple[float, bytes | bytearray]](inf)

        async def deliver() -> None:
            with suppress(trio.BrokenResourceError):
                async for due, data in under_way:
                    await trio.sleep_until(due)
                    await target.send_all(data)
            nursery.cancel_scope.cancel()

        nursery.start_soon(deliver)
        with put, suppress(trio.BrokenResourceError):
            while data := await source.receive_some(1 << 20):
                put.send_nowait((trio.current_time() + delay / 2, data))

    async def serve(client: trio.abc.Stream) -> None:
        async with await trio.open_tcp_stream("127.0.0.1", port) as server, trio.open_nursery() as nursery:
            nursery.start_soon(carry, client, server, nursery)
            nursery.start_soon(carry, server, client, nursery)

    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    print(listeners[0].socket.getsockname()[1], flush=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.serve_listeners, serve, listeners)
        await trio.to_thread.run_sync(sys.stdin.read)
        nursery.cancel_scope.cancel()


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
    return bytes(streams.ReadResp(event={"event": event}).SerializeToString())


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
    parser.add_argument("--only", default="", metavar="TEXT", help="only the rows whose name contains this")
    parser.add_argument("--compression", action="store_true", help="measure gzip instead")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--relay", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--delay", type=float, default=DELAY, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.serve:
        with serve_event_store() as server:
            print(server.settings.http_port, flush=True)
            # The parent process holds the other end.
            sys.stdin.read()
    elif arguments.relay:
        trio.run(_relay, arguments.relay, arguments.delay)
    elif arguments.compression:
        _measure_compression()
    else:
        with (
            running("benchmarks.grpc_clients", "--serve") as (port, _),
            running("benchmarks.grpc_clients", f"--relay={port}") as (relay_port, _),
        ):
            url, delayed_url = (f"kurrentdb://127.0.0.1:{each}?tls=false" for each in (port, relay_port))
            works = [work for work in WORKS if arguments.only in _name(work)]
            measured = {work: _measure(url, delayed_url, work, arguments.rounds) for work in works}
        _compare_on_trio(measured)
        print()
        _compare_apis(measured)


if __name__ == "__main__":
    _main()
