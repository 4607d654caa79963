"""`python -m benchmarks.copying`: the speed of a copy between two embedded nodes, and of `append_many`.

The copy's events alternate between 2,000 streams, and its target delays each answer by 3 ms. `append_many` is compared
with the bare loop, against the canned peer. Each server has a process of its own.

With `--streams 1000000` it instead copies and checks that many streams of one event, and prints the peak memory.
"""

import argparse
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from statistics import median

import trio

from benchmarks import bare
from benchmarks.connecting import settings
from benchmarks.memory import peak_memory
from benchmarks.peer import EVENT_SIZE, EVENT_TYPE, STREAM, running, running_peer
from trio_extreme import Connection, NewAppend, NewEvent, find_differences, open_connection, open_copier

_STREAMS = 2000
_DELAY = 0.003
_IN_TURN = 300
"""Appends that are timed one after another."""

_CALL = 5000
"""Appends in one call of `append_many`."""

_DATA = bytes(EVENT_SIZE)


@asynccontextmanager
async def _empty_node(delay: float = 0.0) -> AsyncIterator[Connection]:
    # Servers up to 5.0 do not keep the order across streams, so a copy would send them one append at a time.
    with running("benchmarks.serving", str(delay), "23.10") as (port, _):
        async with open_connection(settings(port)) as conn:
            yield conn


async def _fill(conn: Connection, events: int, streams: int) -> None:
    """Append single events to the streams in turn."""
    for start in range(0, events, _CALL):
        numbers = range(start, min(start + _CALL, events))
        await conn.append_many(NewAppend(f"order-{n % streams}", NewEvent(EVENT_TYPE, _DATA)) for n in numbers)


async def _copy(source: Connection, target: Connection, events: int, *, keep_order: bool = True) -> float:
    """Return the events per second of a whole copy."""
    began = time.perf_counter()
    async with open_copier(source, target, keep_order=keep_order) as copier:
        await copier.caught_up()
        assert copier.status.events == events
    return events / (time.perf_counter() - began)


async def _append_in_turn(conn: Connection, appends: int) -> float:
    """Return the appends per second if each waits for the one before."""
    began = time.perf_counter()
    for number in range(appends):
        await conn.append(f"order-{number}", NewEvent(EVENT_TYPE, _DATA))
    return appends / (time.perf_counter() - began)


async def _append_many(port: int, appends: int) -> float:
    """Return the appends per second, including the time to make the events, as the bare loop does."""
    async with open_connection(settings(port)) as conn:
        began = time.perf_counter()
        for start in range(0, appends, _CALL):
            count = min(_CALL, appends - start)
            await conn.append_many([NewAppend(STREAM, NewEvent(EVENT_TYPE, _DATA)) for _ in range(count)])
        return appends / (time.perf_counter() - began)


async def _speed(events: int, rounds: int) -> None:
    in_turn, ordered, unordered, bare_loop, many = [], [], [], [], []
    async with _empty_node() as source:
        await _fill(source, events, _STREAMS)
        for number in range(rounds):
            print(f"round {number + 1} of {rounds}", file=sys.stderr)
            async with _empty_node(_DELAY) as target:
                in_turn.append(await _append_in_turn(target, min(events, _IN_TURN)))
            async with _empty_node(_DELAY) as target:
                ordered.append(await _copy(source, target, events))
            async with _empty_node(_DELAY) as target:
                unordered.append(await _copy(source, target, events, keep_order=False))
            with running_peer(events, EVENT_SIZE) as port:
                bare_loop.append(events / await bare.append_pipelined(port, events))
                many.append(await _append_many(port, events))
    print("| | events/s | compared with | ratio (lowest to highest) |\n|---|--:|---|--:|")
    _print_row("`copy`, as with `--keep-order`", ordered, "one append after another", in_turn)
    _print_row("`copy --unordered`", unordered, "one append after another", in_turn)
    _print_row("`append_many`", many, "the bare loop", bare_loop)


def _print_row(name: str, rates: Sequence[float], baseline: str, others: Sequence[float]) -> None:
    ratios = [rate / other for rate, other in zip(rates, others, strict=True)]
    spread = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    print(f"| {name} | {median(rates):,.0f} | {baseline} | {spread} |")


async def _memory(streams: int) -> None:
    async with _empty_node() as source, _empty_node() as target:
        await _fill(source, streams, streams)
        rate = await _copy(source, target, streams)
        print(f"copy: {rate:,.0f} streams/s, peak {peak_memory() / 2**20:.0f} MiB", flush=True)
        assert not await find_differences(source, target)
        print(f"check: peak {peak_memory() / 2**20:.0f} MiB")


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.copying", description=__doc__)
    parser.add_argument("--events", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--streams", type=int)
    arguments = parser.parse_args()
    if arguments.streams:
        trio.run(_memory, arguments.streams)
    else:
        trio.run(_speed, arguments.events, arguments.rounds)


if __name__ == "__main__":
    _main()
