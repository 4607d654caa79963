"""`python -m benchmarks.copying`: the speed of a copy between two embedded nodes, each in a process of its own.

With `--streams 1000000` it instead copies and checks that many streams of one event, and prints the peak memory.
"""

from __future__ import annotations

import argparse
import time
from contextlib import asynccontextmanager
from statistics import median
from typing import TYPE_CHECKING

import trio

from benchmarks.bare import WINDOW
from benchmarks.library import append_batches, settings
from benchmarks.memory import peak_memory
from benchmarks.peer import EVENT_SIZE, EVENT_TYPE, running
from trio_extreme import NewEvent, find_differences, open_connection, open_copier

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from trio_extreme import Connection

_STREAMS = 100


@asynccontextmanager
async def _empty_node() -> AsyncIterator[Connection]:
    with running("benchmarks.serving") as (port, _):
        async with open_connection(settings(port)) as conn:
            yield conn


async def _fill(conn: Connection, events: int, streams: int) -> None:
    """Append single events to the streams in turn."""
    numbers = iter(range(events))

    async def append() -> None:
        for number in numbers:
            await conn.append(f"order-{number % streams}", NewEvent(EVENT_TYPE, bytes(EVENT_SIZE)))

    async with trio.open_nursery() as nursery:
        for _ in range(WINDOW):
            nursery.start_soon(append)


async def _copy(source: Connection, target: Connection, events: int, *, keep_order: bool = False) -> float:
    """Return the events per second of a whole copy."""
    began = time.perf_counter()
    async with open_copier(source, target, keep_order=keep_order) as copier:
        await copier.caught_up()
        assert copier.status.events == events
    return events / (time.perf_counter() - began)


async def _speed(events: int, rounds: int) -> None:
    appends, copies, ordered = [], [], []
    async with _empty_node() as source, _empty_node() as short:
        await _fill(source, events, _STREAMS)
        await _fill(short, events // 20, _STREAMS)
        for _ in range(rounds):
            with running("benchmarks.serving") as (port, _):
                appends.append(events / await append_batches(port, events))
            async with _empty_node() as target:
                copies.append(await _copy(source, target, events))
            async with _empty_node() as target:
                ordered.append(await _copy(short, target, events // 20, keep_order=True))
    print(f"{'copy':16}{median(copies):10,.0f} events/s")
    for name, rates in (("appends of 500", appends), ("--keep-order", ordered)):
        print(f"{name:16}{median(rates):10,.0f} events/s; the copy has {median(copies) / median(rates):.2f} times that")


async def _memory(streams: int) -> None:
    async with _empty_node() as source, _empty_node() as target:
        await _fill(source, streams, streams)
        rate = await _copy(source, target, streams)
        print(f"copy: {rate:,.0f} streams/s, peak {peak_memory() / 2**20:.0f} MiB", flush=True)
        assert not await find_differences(source, target)
        print(f"check: peak {peak_memory() / 2**20:.0f} MiB")


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.copying", description=__doc__)
    parser.add_argument("--events", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--streams", type=int)
    arguments = parser.parse_args()
    if arguments.streams:
        trio.run(_memory, arguments.streams)
    else:
        trio.run(_speed, arguments.events, arguments.rounds)


if __name__ == "__main__":
    _main()
