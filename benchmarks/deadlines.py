"""`python -m benchmarks.deadlines`: the processor time of a burst of deadlines, compared with that of bare commands.

The node and PostgreSQL run in other processes, and their time is not counted. The index has many further rows that
wait, and PostgreSQL has no statistics about them.
"""

import argparse
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from sqlite3 import connect
from statistics import median
from tempfile import TemporaryDirectory

import trio

from tests.support.postgres import query, running_postgres
from trio_extreme import (
    ANY,
    Aggregates,
    Connection,
    Deadlines,
    EventTypes,
    NewAppend,
    PostgresCheckpoints,
    SqliteCheckpoints,
    open_connection,
    run_listeners,
)

_START = datetime(2031, 1, 1, tzinfo=UTC)
_HOUR = timedelta(hours=1)
_TASKS = 64

_ROW_READS = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'trio_extreme_deadlines'"
_ADD_WAITING = """
    WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {rows})
    INSERT INTO trio_extreme_deadlines (listener, stream_hash, stream, event_number, state, due, is_old, failures)
    SELECT 'holds', {key}, '"seat-' || n || '"', 0, 'waiting', 4e9 + n, 0, 0 FROM numbers WHERE n <= {rows}
"""


@dataclass
class Reserved:
    """A seat is held."""

    until: datetime


@dataclass
class Expired:
    """It is free again."""


_TYPES: EventTypes[Reserved | Expired] = EventTypes(Reserved, Expired)


def _due(seat: object) -> datetime | None:
    return seat.until if isinstance(seat, Reserved) else None


def _add_waiting(database: str, rows: int) -> None:
    if database.startswith("postgres"):
        query(database, "ALTER TABLE trio_extreme_deadlines SET (autovacuum_enabled = false)")
        query(database, _ADD_WAITING.format(rows=rows, key="md5(CAST(n AS text))"))
        return
    with closing(connect(database, timeout=60)) as db, db:
        db.execute(_ADD_WAITING.format(rows=rows, key="lower(hex(randomblob(16)))"))


async def _reserve(conn: Connection, prefix: str, count: int, until: datetime) -> list[str]:
    streams = [f"{prefix}-{number}" for number in range(count)]
    await conn.append_many([NewAppend(stream, _TYPES.encode(Reserved(until)), ANY) for stream in streams])
    return streams


async def _time_commands(seats: Aggregates[object, Reserved | Expired], streams: list[str]) -> float:
    async def work() -> None:  # noqa: ASYNC910 - there are more streams than tasks
        while streams:
            await seats.decide(streams.pop(), lambda seat: [Expired()] if _due(seat) else [])

    began = time.process_time()
    async with trio.open_nursery() as nursery:
        for _ in range(_TASKS):
            nursery.start_soon(work)
    return time.process_time() - began


async def measure(url: str, database: str, count: int, waiting: int, rounds: int) -> list[tuple[float, float]]:
    """Return the processor time of the bare commands and of the deadlines, for each round."""
    now = _START
    store = PostgresCheckpoints(database) if database.startswith("postgres") else SqliteCheckpoints(database)
    results = []
    async with open_connection(url) as conn:
        seats: Aggregates[object, Reserved | Expired] = Aggregates(conn, _TYPES, initial=tuple, evolve=lambda _, e: e)
        holds = Deadlines(
            seats, "seat-", due=_due, decide=lambda *_: [Expired()], checkpoints=store, name="holds", now=lambda: now
        )
        async with run_listeners(holds) as running:
            await running.settle()
        await trio.to_thread.run_sync(_add_waiting, database, waiting)
        for number in range(rounds):
            bare = await _time_commands(seats, await _reserve(conn, f"bare-{number}", count, now))
            streams = await _reserve(conn, f"seat-{number}", count, now + _HOUR)
            async with run_listeners(holds) as running:
                await running.settle()
                began = time.process_time()
                now += _HOUR
                await running.settle()
                results.append((bare, time.process_time() - began))
            assert await conn.last_number(streams[-1]) == 1
    return results


@contextmanager
def _serving(protocol: str) -> Iterator[str]:
    command = [
        sys.executable,
        "-m",
        "benchmarks.serving",
        "0",
        *(["26.1", "grpc"] if protocol == "gRPC" else ["20.10"]),
    ]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as node:
        assert node.stdout is not None
        address = f"admin:changeit@127.0.0.1:{int(node.stdout.readline())}"
        yield f"esdb://{address}?tls=false" if protocol == "gRPC" else f"eventstore://{address}"


def main(arguments: list[str] | None = None) -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.deadlines", description=__doc__)
    parser.add_argument("--due", type=int, default=10_000, help="the deadlines that are due at once")
    parser.add_argument("--waiting", type=int, default=1_000_000, help="the further rows of the index")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--protocols", nargs="+", choices=["gRPC", "TCP"], default=["gRPC", "TCP"])
    options = parser.parse_args(arguments)
    print("| protocol | store | a bare command, µs | a deadline, µs | ratio | row reads |\n|---|---|--:|--:|--:|--:|")
    for protocol in options.protocols:
        with running_postgres() as postgres, TemporaryDirectory() as folder:
            for name, database in ("PostgreSQL", postgres.dsn), ("SQLite", str(Path(folder, "shop.db"))):
                with _serving(protocol) as url:
                    results = trio.run(measure, url, database, options.due, options.waiting, options.rounds)
                bare, fired = (median(times) / options.due * 1e6 for times in zip(*results, strict=True))
                ratio = median(second / first for first, second in results)
                reads = ""
                if name == "PostgreSQL":
                    reads = f"{query(database, _ROW_READS)[0][0] / options.due / options.rounds:.1f}"
                print(f"| {protocol} | {name} | {bare:,.0f} | {fired:,.0f} | {ratio:.2f} | {reads} |", flush=True)


if __name__ == "__main__":
    main()
