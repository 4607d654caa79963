"""`python -m benchmarks.postgres`: the stores for SQLAlchemy and Django, and partitions, on a local PostgreSQL.

`frameworks.py` and `partitions.py` have the sides. The events come from the stub server, in another process.
"""

import argparse
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median

import psycopg
import trio

from benchmarks import frameworks, partitions
from benchmarks.connecting import settings
from benchmarks.memory import peak_memory
from benchmarks.peer import EVENT_SIZE, STORED_STREAM, running_peer
from tests.support.postgres import running_postgres
from trio_extreme import (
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


@dataclass
class PersonCreated:
    """The data of the stub server's events."""

    number: int


_handlers = Handlers()


@_handlers.on(PersonCreated)
async def _count(event: TypedEvent[PersonCreated], db: PostgresTransaction) -> None:
    await db.execute(_COUNT, [event.body.number % _KEYS])


async def _listen(dsn: str, port: int, marks: list[int], note: Callable[[], object]) -> None:
    """Run a listener. Call `note` whenever it has handled one of these numbers of events."""
    async with open_connection(settings(port)) as conn, trio.open_nursery() as nursery:
        store = PostgresCheckpoints(dsn, setup=_SETUP)
        listener = Listener(conn, STORED_STREAM, _handlers, checkpoints=store, batch=BATCH)
        await nursery.start(listener.run)
        for mark in marks:
            await listener.reached(mark - 1)
            note()
        nursery.cancel_scope.cancel()


def _check_and_clear(dsn: str, events: int) -> None:
    with psycopg.connect(dsn) as connection:
        assert connection.execute("SELECT sum(many) FROM counts").fetchone() == (events,)
        connection.execute("TRUNCATE counts, trio_extreme_checkpoints")


def _ratio(these: Sequence[float], those: Sequence[float]) -> str:
    ratios = [this / that for this, that in zip(these, those, strict=True)]
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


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
        trio.run(_listen, dsn, port, marks, lambda: peaks.append(round(peak_memory() / 2**20, 1)))
    _check_and_clear(dsn, events)
    return peaks


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.postgres", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    rounds = parser.parse_args().rounds
    with running_postgres(fsync=True) as server:
        print(f"| `Handlers`, `batch={BATCH}`, through | listener, events/s | plain loop, events/s | ratio |")
        print("|---|--:|--:|--:|")
        print(*compare_frameworks(server.dsn, 5000, rounds), sep="\n")
        print(f"\n| work | no partitions, events/s | {partitions.PARTITIONS} partitions, events/s | ratio |")
        print("|---|--:|--:|--:|")
        print(*partitions.compare(server.dsn, partitions.CASES, rounds), sep="\n")


if __name__ == "__main__":
    _main()
