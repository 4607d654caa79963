"""`python -m benchmarks.postgres`: a listener with `PostgresCheckpoints` beside a plain loop of psycopg.

Both send the same statements to a PostgreSQL that is started here: for each transaction one that moves the checkpoint,
and for each event one that counts it. The plain loop has its events in memory; the listener gets them from a canned
peer in another process. The two take turns, and the figure is the median of the ratios of their rates. Then the
listener handles a million events, and its memory is noted after each tenth.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable
from statistics import median

import psycopg
import trio

from benchmarks.library import settings
from benchmarks.memory import peak_memory
from benchmarks.peer import EVENT_SIZE, STORED_STREAM, running_peer
from tests.support.postgres import running_postgres
from trio_extreme import Event, Listener, PostgresCheckpoints, PostgresTransaction, open_connection

BATCH = 500
_KEYS = 1000
_SETUP = "CREATE TABLE IF NOT EXISTS counts (key INTEGER PRIMARY KEY, many INTEGER)"
_COUNT = "INSERT INTO counts VALUES (%s, 1) ON CONFLICT (key) DO UPDATE SET many = counts.many + 1"
_MOVE = "UPDATE trio_extreme_checkpoints SET checkpoint = %s WHERE name = %s AND checkpoint = %s"


async def _count(event: Event, db: PostgresTransaction) -> None:
    await db.execute(_COUNT, [event.number % _KEYS])


async def _count_all(events: list[Event], db: PostgresTransaction) -> None:
    await db.executemany(_COUNT, [[event.number % _KEYS] for event in events])


async def _listen(dsn: str, port: int, batch: int | None, marks: list[int], note: Callable[[], object]) -> None:
    """Run a listener. Call `note` when it has started, and whenever it has handled one of these numbers of events."""
    async with open_connection(settings(port)) as conn, trio.open_nursery() as nursery:
        store = PostgresCheckpoints(dsn, setup=_SETUP)
        handle = _count if batch is None else _count_all
        listener = Listener(conn, STORED_STREAM, handle, checkpoints=store, batch=batch, standby=True, paused=True)
        await nursery.start(listener.run)
        note()
        listener.resume()
        for mark in marks:
            await listener.reached(mark - 1)
            note()
        nursery.cancel_scope.cancel()


def _time_listener(dsn: str, port: int, events: int, batch: int | None) -> float:
    times: list[float] = []
    trio.run(_listen, dsn, port, batch, [events], lambda: times.append(time.perf_counter()))
    return times[1] - times[0]


def _time_plain_loop(dsn: str, events: int, batch: int | None) -> float:
    numbers = list(range(events))
    with psycopg.connect(dsn) as connection, connection.cursor() as cursor:
        old = "-1@plain"
        cursor.execute("INSERT INTO trio_extreme_checkpoints VALUES ('plain', %s)", [old])
        connection.commit()
        began = time.perf_counter()
        for start in range(0, events, batch or 1):
            new = f"{start + (batch or 1) - 1}@plain"
            cursor.execute(_MOVE, [new, "plain", old])
            if batch is None:
                cursor.execute(_COUNT, [numbers[start] % _KEYS])
            else:
                cursor.executemany(_COUNT, [[number % _KEYS] for number in numbers[start : start + batch]])
            connection.commit()
            old = new
        return time.perf_counter() - began


def _check_and_clear(dsn: str, events: int) -> None:
    with psycopg.connect(dsn) as connection:
        assert connection.execute("SELECT sum(many) FROM counts").fetchone() == (events,)
        connection.execute("TRUNCATE counts, trio_extreme_checkpoints")


def compare(dsn: str, events: int, batch: int | None, rounds: int) -> str:
    """Return a row of the table: the median rates of both, and the median and range of their ratios."""
    pairs = []
    with running_peer(events, EVENT_SIZE) as port:
        for _ in range(rounds):
            ours = events / _time_listener(dsn, port, events, batch)
            _check_and_clear(dsn, events)
            plain = events / _time_plain_loop(dsn, events, batch)
            _check_and_clear(dsn, events)
            pairs.append((ours, plain))
            print(f"batch={batch}: {ours:,.0f} and {plain:,.0f} events/s", file=sys.stderr)
    ratios = [ours / plain for ours, plain in pairs]
    rates = " | ".join(f"{median(side):,.0f}" for side in zip(*pairs, strict=True))
    return f"| {batch or 1} | {rates} | {median(ratios):.2f} | {min(ratios):.2f} to {max(ratios):.2f} |"


def measure_memory(dsn: str, events: int) -> list[float]:
    """Return the peak memory of this process in MiB, after each tenth of the events."""
    peaks: list[float] = []
    marks = [events * tenth // 10 for tenth in range(1, 11)]
    with running_peer(events, EVENT_SIZE, "--on-the-fly") as port:
        trio.run(_listen, dsn, port, BATCH, marks, lambda: peaks.append(round(peak_memory() / 2**20, 1)))
    _check_and_clear(dsn, events)
    return peaks[1:]


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.postgres", description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--events", type=int, default=1_000_000, help="for the memory; 0 leaves it out")
    parser.add_argument("--no-fsync", action="store_true", help="commits do not wait for the disk, so more is ours")
    arguments = parser.parse_args()
    with running_postgres(fsync=not arguments.no_fsync) as server:
        print("| events in a transaction | listener, events/s | plain loop, events/s | ratio | range |")
        print("|--:|--:|--:|--:|--:|")
        print(compare(server.dsn, 1_000, None, arguments.rounds))
        print(compare(server.dsn, 20_000, BATCH, arguments.rounds))
        if arguments.events:
            peaks = ", ".join(map(str, measure_memory(server.dsn, arguments.events)))
            print(f"\nPeak memory in MiB after each tenth of {arguments.events:,} events: {peaks}.")


if __name__ == "__main__":
    _main()
