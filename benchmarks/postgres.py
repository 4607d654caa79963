"""`python -m benchmarks.postgres`: a listener with `PostgresCheckpoints` beside a plain loop of psycopg.

Both send the same statements to a PostgreSQL that is started here: for each transaction one that moves the checkpoint,
and for each event one that counts it. The plain loop has its numbers in memory; the listener gets events from a canned
peer in another process, and parses them into a dataclass. In each round all ways take turns, and a figure is the median
of the ratios within the rounds. Then typed `Handlers` handle a million events in batches, and the memory is noted
after each tenth. The stores for SQLAlchemy and Django have a table of their own: see `benchmarks/frameworks.py`.
"""

import argparse
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

import psycopg
import trio

from benchmarks import frameworks, partitions
from benchmarks.connecting import settings
from benchmarks.memory import peak_memory
from benchmarks.peer import EVENT_SIZE, STORED_STREAM, running_peer
from tests.support.postgres import running_postgres
from trio_extreme import (
    DeadLetter,
    Event,
    Handlers,
    Listener,
    PostgresCheckpoints,
    PostgresTransaction,
    TypedEvent,
    open_connection,
)

BATCH = 500
_KEYS = 1000
_SETUP = "CREATE TABLE IF NOT EXISTS counts (key INTEGER PRIMARY KEY, many INTEGER)"
_COUNT = "INSERT INTO counts VALUES (%s, 1) ON CONFLICT (key) DO UPDATE SET many = counts.many + 1"
_MOVE = "UPDATE trio_extreme_checkpoints SET checkpoint = %s WHERE name = %s AND checkpoint = %s"


@dataclass
class PersonCreated:
    """The data of the peer's events."""

    number: int


_handlers = Handlers()


@_handlers.on(PersonCreated)
async def _count(event: TypedEvent[PersonCreated], db: PostgresTransaction) -> None:
    await db.execute(_COUNT, [event.body.number % _KEYS])


async def _count_all(events: list[Event], db: PostgresTransaction) -> None:
    await db.executemany(_COUNT, [[event.parse(PersonCreated).number % _KEYS] for event in events])


class Way(NamedTuple):
    """A way to handle events, and how many of them a round has."""

    title: str
    batch: int | None
    uses_executemany: bool
    events: int
    on_error: DeadLetter | None = None


ALONE = Way("`Handlers`", None, uses_executemany=False, events=1_000)
SHARED = Way(f"`Handlers`, `batch={BATCH}`", BATCH, uses_executemany=False, events=5_000)
MANY = Way(f"`executemany`, `batch={BATCH}`", BATCH, uses_executemany=True, events=20_000)


async def _listen(dsn: str, port: int, way: Way, marks: list[int], note: Callable[[], object]) -> None:
    """Run a listener. Call `note` when it has started, and whenever it has handled one of these numbers of events."""
    async with open_connection(settings(port)) as conn, trio.open_nursery() as nursery:
        store = PostgresCheckpoints(dsn, setup=_SETUP)
        handle = _count_all if way.uses_executemany else _handlers
        listener = Listener(
            conn,
            STORED_STREAM,
            handle,
            checkpoints=store,
            batch=way.batch,
            on_error=way.on_error,
            standby=True,
            paused=True,
        )
        await nursery.start(listener.run)
        note()
        listener.resume()
        for mark in marks:
            await listener.reached(mark - 1)
            note()
        nursery.cancel_scope.cancel()


def _time_listener(dsn: str, port: int, way: Way) -> float:
    times: list[float] = []
    trio.run(_listen, dsn, port, way, [way.events], lambda: times.append(time.perf_counter()))
    return times[1] - times[0]


def _time_plain_loop(dsn: str, way: Way) -> float:
    numbers, size = list(range(way.events)), way.batch or 1
    with psycopg.connect(dsn) as connection, connection.cursor() as cursor:
        old = "-1@plain"
        cursor.execute("INSERT INTO trio_extreme_checkpoints VALUES ('plain', %s)", [old])
        connection.commit()
        began = time.perf_counter()
        for start in range(0, way.events, size):
            new = f"{start + size - 1}@plain"
            cursor.execute(_MOVE, [new, "plain", old])
            rows = [[number % _KEYS] for number in numbers[start : start + size]]
            if way.uses_executemany:
                cursor.executemany(_COUNT, rows)
            else:
                for row in rows:
                    cursor.execute(_COUNT, row)
            connection.commit()
            old = new
        return time.perf_counter() - began


def _check_and_clear(dsn: str, events: int) -> None:
    with psycopg.connect(dsn) as connection:
        assert connection.execute("SELECT sum(many) FROM counts").fetchone() == (events,)
        connection.execute("TRUNCATE counts, trio_extreme_checkpoints")


def _rates(dsn: str, port: int, way: Way) -> tuple[float, float]:
    """Return the events per second of the listener and of the plain loop."""
    ours = way.events / _time_listener(dsn, port, way)
    _check_and_clear(dsn, way.events)
    plain = way.events / _time_plain_loop(dsn, way)
    _check_and_clear(dsn, way.events)
    print(f"{way.title}: {ours:,.0f} and {plain:,.0f} events/s", file=sys.stderr)
    return ours, plain


def _ratio(these: Sequence[float], those: Sequence[float]) -> str:
    ratios = [this / that for this, that in zip(these, those, strict=True)]
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def compare(dsn: str, ways: Sequence[Way], rounds: int) -> list[str]:
    """Return a row for each way: the median rates, and the listener's ratio to the plain loop and to the first way."""
    with ExitStack() as stack:
        ports = {way: stack.enter_context(running_peer(way.events, EVENT_SIZE)) for way in ways}
        results = [{way: _rates(dsn, ports[way], way) for way in ways} for _ in range(rounds)]
    rows, first = [], [result[ways[0]][0] for result in results]
    for way in ways:
        ours, plain = zip(*(result[way] for result in results), strict=True)
        to_first = "" if way is ways[0] else _ratio(ours, first)
        rows.append(
            f"| {way.title} | {median(ours):,.0f} | {median(plain):,.0f} | {_ratio(ours, plain)} | {to_first} |"
        )
    return rows


def compare_dead_letters(dsn: str, ways: Sequence[Way], rounds: int) -> list[str]:
    """Return a row for each way: its rate with an empty dead-letter queue, as a ratio to that without the policy."""
    rows = []
    for way in ways:
        rates: dict[Way, list[float]] = {way._replace(on_error=DeadLetter()): [], way: []}
        with running_peer(way.events, EVENT_SIZE) as port:
            for number in range(rounds):
                for each in list(rates)[:: -1 if number % 2 else 1]:
                    rates[each].append(way.events / _time_listener(dsn, port, each))
                    _check_and_clear(dsn, way.events)
        rows.append(f"| {way.title} | {_ratio(*rates.values())} |")
    return rows


def compare_frameworks(dsn: str, events: int, rounds: int) -> list[str]:
    """Return a row for each store and driver: the median rates, and the listener's ratio to the plain loop."""
    rates: dict[str, list[tuple[float, float]]] = {}
    with psycopg.connect(dsn) as connection:
        connection.execute(_SETUP)
    with running_peer(events, EVENT_SIZE) as port:
        for _ in range(rounds):
            for title, make in frameworks.ALL.items():
                framework = make(dsn, BATCH, _KEYS)
                ours = events / framework.time_listener(settings(port), PersonCreated, events)
                _check_and_clear(dsn, events)
                plain = events / framework.time_plain_loop(events)
                _check_and_clear(dsn, events)
                rates.setdefault(title, []).append((ours, plain))
    columns = {title: list(zip(*pairs, strict=True)) for title, pairs in rates.items()}
    return [
        f"| {title} | {median(ours):,.0f} | {median(plain):,.0f} | {_ratio(ours, plain)} |"
        for title, (ours, plain) in columns.items()
    ]


def measure_memory(dsn: str, events: int) -> list[float]:
    """Return the peak memory of this process in MiB, after each tenth of the events."""
    peaks: list[float] = []
    marks = [events * tenth // 10 for tenth in range(1, 11)]
    with running_peer(events, EVENT_SIZE, "--on-the-fly") as port:
        trio.run(_listen, dsn, port, SHARED, marks, lambda: peaks.append(round(peak_memory() / 2**20, 1)))
    _check_and_clear(dsn, events)
    return peaks[1:]


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.postgres", description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--events", type=int, default=1_000_000, help="for the memory; 0 leaves it out")
    parser.add_argument("--no-fsync", action="store_true", help="commits do not wait for the disk, so more is ours")
    arguments = parser.parse_args()
    with running_postgres(fsync=not arguments.no_fsync) as server:
        print("| handler | listener, events/s | plain loop, events/s | ratio to the plain loop | to the first row |")
        print("|---|--:|--:|--:|--:|")
        print(*compare(server.dsn, [ALONE, SHARED, MANY], arguments.rounds), sep="\n")
        print(f"\n| `Handlers`, `batch={BATCH}`, through | listener, events/s | plain loop, events/s | ratio |")
        print("|---|--:|--:|--:|")
        print(*compare_frameworks(server.dsn, SHARED.events, arguments.rounds), sep="\n")
        print("\n| handler | with `DeadLetter()` and an empty queue, ratio to without |\n|---|--:|")
        print(*compare_dead_letters(server.dsn, [ALONE, SHARED, MANY], 3 * arguments.rounds), sep="\n")
        if arguments.events:
            peaks = ", ".join(map(str, measure_memory(server.dsn, arguments.events)))
            print(f"\nPeak memory in MiB after each tenth of {arguments.events:,} events: {peaks}.")
        print()
        partitions.report(server.dsn, min(arguments.rounds, 3), arguments.events)


if __name__ == "__main__":
    _main()
