"""`python -m benchmarks.read_models`: the time of a rebuild, compared with a plain loop on kurrentdbclient.

Both sides read from an embedded node in another process, over gRPC. `rebuilds.py` has their code.
"""

import argparse
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from operator import truediv
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from psycopg.conninfo import conninfo_to_dict, make_conninfo

import trio_extreme
from benchmarks.grpc_works import Times
from benchmarks.peer import running
from benchmarks.rebuilds import (
    Rebuild,
    in_postgres,
    in_sqlite,
    run_listener,
    run_plain_loop,
)
from tests.support.postgres import running_postgres
from trio_extreme import aio, blocking

_Side = Callable[[Rebuild, Times], None]

APIS = {"Trio": trio_extreme, "asyncio": aio, "blocking": blocking}

_DELAY = 0.005
"""Seconds that a relay adds to each round trip to the distant database."""


@contextmanager
def running_node() -> Iterator[str]:
    """Run an embedded node in another process, and yield its URL."""
    with running("benchmarks.grpc_clients", "--serve") as (port, _):
        yield f"kurrentdb://127.0.0.1:{port}?tls=false"


def measure(work: Rebuild, rounds: int, *sides: _Side) -> list[Times]:
    """Run the sides alternately, check their rows, and return their times. The first side must be a listener."""
    work.append_events()
    results = [Times() for _ in sides]
    for _ in range(rounds):
        for side, times in zip(sides, results, strict=True):
            side(work, times)
            work.check_and_clear()
    return results


def ratios_of(ours: Times, baseline: Times) -> list[float]:
    return [own / other for own, other in zip(ours.processor, baseline.processor, strict=True)]


def _row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def _with_range(ratios: list[float]) -> str:
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def _workloads(work: Rebuild) -> dict[str, Rebuild]:
    return {
        "one statement": work,
        "two different statements": work._replace(tables=2),
        "`Handlers.all` of five read models": work._replace(tables=5, is_combined=True),
    }


def _compare(database: str, title: str, work: Rebuild, rounds: int) -> None:
    listeners = [partial(run_listener, api, "defer") for api in APIS.values()]
    *ours, loop = measure(work, rounds, *listeners, run_plain_loop)
    clock = [_with_range(list(map(truediv, loop.clock, times.clock, strict=True))) for times in ours]
    processor = [f"{median(ratios_of(loop, times)):.2f}" for times in ours]
    _row(database, title, f"{1e6 * median(loop.clock) / work.events:.0f}", *clock, *processor)


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.read_models", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--events", type=int, default=20_000)
    arguments = parser.parse_args()
    with (
        running_node() as url,
        running_postgres() as server,
        running("benchmarks.grpc_clients", f"--relay={conninfo_to_dict(server.dsn)['port']}", f"--delay={_DELAY}") as (
            port,
            _,
        ),
        TemporaryDirectory() as folder,
    ):
        _row("database", "for each event", "plain loop, µs", *APIS, *[f"{api}, by processor time" for api in APIS])
        print("|---" * 2 + "|--:" * (1 + 2 * len(APIS)) + "|")
        distant = make_conninfo(server.dsn, port=port)
        for database, dsn in ("PostgreSQL", server.dsn), (f"PostgreSQL, {1000 * _DELAY:g} ms away", distant):
            for title, work in _workloads(Rebuild(url, in_postgres(dsn), arguments.events)).items():
                _compare(database, title, work, arguments.rounds)
        sqlite = Rebuild(url, in_sqlite(Path(folder, "counts.db")), arguments.events)
        _compare("SQLite", "one statement", sqlite, arguments.rounds)


if __name__ == "__main__":
    _main()
