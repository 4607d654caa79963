"""`python -m benchmarks.commands`: what a command of `Aggregates` costs on a long stream, and with many others at once.

The server is an embedded node in another process, over TCP. The works take turns, and each figure is the median of the
rounds. The plain loop is the one that programs write by hand: read the stream, decide, append, and start again after a
conflict. Three rows have a state that keeps each payment as a dataclass. The last row is processor time: that of the
first command of a new `Aggregates`, in the worst case of almost `every` events after the snapshot.
"""

import argparse
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from statistics import median
from typing import Any
from uuid import uuid4

import trio

from benchmarks.connecting import settings
from benchmarks.peer import running
from trio_extreme import Aggregates, Connection, EventTypes, NewEvent, Snapshots, WrongExpectedVersion, open_connection

SHORT, LONG = 10, 10_000
HUGE = 200_000
EVERY = 1000
CONCURRENT = 100
_SAMPLES = 40
"""Commands of each kind in a round. Each of the short kind gets a stream of its own, so that it stays short."""
_LARGE_SAMPLES = 9


@dataclass(frozen=True)
class _Deposited:
    amount: Decimal


_ONE = _Deposited(Decimal(1))
_Command = Callable[[str], Awaitable[object]]


def _add(balance: Decimal, event: _Deposited) -> Decimal:
    return balance + event.amount


async def _plain_loop[S](
    conn: Connection, initial: Callable[[], S], evolve: Callable[[S, _Deposited], S], stream: str
) -> None:
    new = NewEvent.of(_ONE)
    while True:
        history = conn.read_stream(stream, missing_ok=True, require_master=True)
        state = initial()
        async for event in history:
            if event.id == new.id:
                return
            state = evolve(state, event.parse(_Deposited))
        try:
            await conn.append(stream, new, expected=history.last_number)
        except WrongExpectedVersion:
            continue
        return


def _accounts(conn: Connection, cache_size: int) -> Aggregates[Decimal, _Deposited]:
    return Aggregates(
        conn,
        EventTypes(_Deposited),
        initial=Decimal,
        evolve=_add,
        cache_size=cache_size,
    )


async def _deposit(accounts: Aggregates[Any, _Deposited], stream: str) -> None:
    await accounts.decide(stream, lambda _: [_ONE], id=uuid4())


@dataclass
class _Payment:
    number: int
    amount: Decimal


def _add_payment(payments: dict[int, _Payment], event: _Deposited) -> dict[int, _Payment]:
    payments[len(payments)] = _Payment(len(payments), event.amount)
    return payments


def _add_to_tuple(payments: tuple[_Deposited, ...], event: _Deposited) -> tuple[_Deposited, ...]:
    return *payments, event


async def _new_stream(conn: Connection, length: int) -> str:
    stream = f"account-{uuid4()}"
    for start in range(0, length, 1000):
        await conn.append(stream, [NewEvent.of(_ONE) for _ in range(min(1000, length - start))])
    return stream


async def _time(command: _Command, stream: str, times: int = 1) -> float:
    """Return the seconds that this many commands take at once."""
    began = time.perf_counter()
    async with trio.open_nursery() as nursery:
        for _ in range(times):
            nursery.start_soon(command, stream)
    return time.perf_counter() - began


async def _measure(port: int, rounds: int) -> dict[str, list[float]]:
    seconds: dict[str, list[float]] = defaultdict(list)
    async with open_connection(settings(port)) as conn:
        cached = partial(_deposit, _accounts(conn, 100_000))
        ways = {
            "cached": cached,
            "uncached": partial(_deposit, _accounts(conn, 0)),
            "loop": partial(_plain_loop, conn, Decimal, _add),
        }
        long = await _new_stream(conn, LONG)
        await cached(long)
        for _ in range(rounds):
            pairs = []
            for _ in range(_SAMPLES):
                short = await _new_stream(conn, SHORT - 1)
                await cached(short)
                pairs.append((await _time(cached, short), await _time(cached, long)))
            for name, samples in zip(("short", "long"), zip(*pairs, strict=True), strict=True):
                seconds[name].append(median(samples))
            for name, command in ways.items():
                stream = await _new_stream(conn, SHORT)
                seconds[name].append(await _time(command, stream, CONCURRENT))
                assert await conn.last_number(stream) == SHORT + CONCURRENT - 1
        seconds |= await _measure_large_states(conn, long, rounds)
        seconds |= await _measure_first_commands(conn, rounds)
    return seconds


async def _measure_large_states(conn: Connection, stream: str, rounds: int) -> dict[str, list[float]]:
    kind = partial(Aggregates, conn, EventTypes(_Deposited))
    ways = {
        "large loop": partial(_plain_loop, conn, dict, _add_payment),
        "large": partial(_deposit, kind(initial=dict, evolve=_add_payment)),
        "large cached": partial(_deposit, kind(initial=dict, evolve=_add_payment, cache_size=100_000)),
        "immutable": partial(_deposit, kind(initial=tuple, evolve=_add_to_tuple, cache_size=100_000, immutable=True)),
    }
    seconds: dict[str, list[float]] = defaultdict(list)
    for _ in range(rounds):
        samples = [[await _time(command, stream) for command in ways.values()] for _ in range(_LARGE_SAMPLES)]
        for name, times in zip(ways, zip(*samples, strict=True), strict=True):
            seconds[name].append(median(times))
    return seconds


async def _measure_first_commands(conn: Connection, rounds: int) -> dict[str, list[float]]:
    kind = partial(Aggregates, conn, EventTypes(_Deposited), initial=Decimal, evolve=_add)
    ways = {"snapshot": Snapshots("balance", Decimal, version=1, every=EVERY), "no snapshot": None}
    # The commands of the rounds append some of the events after the snapshot.
    later = max(0, EVERY - 1 - len(ways) * rounds)
    stream = await _new_stream(conn, HUGE - later)
    await _deposit(kind(snapshots=ways["snapshot"]), stream)
    await conn.append(stream, [NewEvent.of(_ONE) for _ in range(later)])
    seconds: dict[str, list[float]] = defaultdict(list)
    for _ in range(rounds):
        for name, snapshots in ways.items():
            began = time.process_time()
            await _deposit(kind(snapshots=snapshots), stream)
            seconds[name].append(time.process_time() - began)
    return seconds


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.commands", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="the median of this many counts (default %(default)s)")
    with running("benchmarks.serving") as (port, _):
        seconds = trio.run(_measure, port, parser.parse_args().rounds)
    print("| work | ms | compared with | ms | ratio |\n|---|--:|---|--:|--:|")
    for work, ours, other, theirs in (
        (f"a command on {LONG:,} events, with the cache", "long", f"one on {SHORT} events", "short"),
        (f"{CONCURRENT} at once in the plain loop", "loop", "`Aggregates` with the cache", "cached"),
        (f"{CONCURRENT} at once in the plain loop", "loop", "`Aggregates` without it", "uncached"),
        (f"a command with {LONG:,} payments in its state", "large", "the plain loop", "large loop"),
        ("the same with the cache", "large cached", "the plain loop", "large loop"),
        ("the same with the cache and `immutable=True`", "immutable", "the plain loop", "large loop"),
        (f"the first command on {HUGE:,} events, with a snapshot", "snapshot", "one without", "no snapshot"),
    ):
        ratios = [a / b for a, b in zip(seconds[ours], seconds[theirs], strict=True)]
        first, second = (f"{1000 * median(seconds[name]):,.1f}" for name in (ours, theirs))
        ratio = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(f"| {work} | {first} | {other} | {second} | {ratio} |")


if __name__ == "__main__":
    _main()
