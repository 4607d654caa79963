"""`python -m benchmarks.read_models`: the time of a rebuild, compared with hand-written loops.

The limit has its events in memory, and uses `executemany`. The alternative gets them with kurrentdbclient instead. It
uses the same server as the listeners, an embedded node in another process, over gRPC. The processor time of that node
and of PostgreSQL does not count on any side. `rebuilds.py` has the code of all sides.
"""

import argparse
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from functools import partial
from multiprocessing import get_context
from operator import truediv
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from psycopg.conninfo import conninfo_to_dict, make_conninfo

import trio_extreme
from benchmarks.grpc_works import Times
from benchmarks.memory import peak_memory
from benchmarks.peer import running
from benchmarks.rebuilds import (
    Rebuild,
    in_postgres,
    in_sqlite,
    run_alternative,
    run_limit,
    run_list_handler,
    run_listener,
)
from tests.support.postgres import running_postgres
from trio_extreme import aio, blocking

_Side = Callable[[Rebuild, Times], None]

APIS = {"asyncio": aio, "blocking": blocking, "Trio": trio_extreme}

_EVENTS = {"defer": 20_000, "clock": 20_000, "stages": 20_000, "growth": 1_000_000}
"""The tables, each with its default number of events."""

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
    return _alternate([(side, work) for side in sides], rounds)


def _alternate(runs: list[tuple[_Side, Rebuild]], rounds: int) -> list[Times]:
    results = [Times() for _ in runs]
    for _ in range(rounds):
        for (side, work), times in zip(runs, results, strict=True):
            side(work, times)
            work.check_and_clear()
    return results


def ratios_of(ours: Times, baseline: Times) -> list[float]:
    return [own / other for own, other in zip(ours.processor, baseline.processor, strict=True)]


def _row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def _cells(work: Rebuild, ours: Times, *baselines: Times) -> Iterator[str]:
    for times in ours, *baselines:
        yield f"{1e6 * median(times.processor) / work.events:.1f}"
    for baseline in baselines:
        yield _with_range(ratios_of(ours, baseline))


def _with_range(ratios: list[float]) -> str:
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def _workloads(work: Rebuild) -> dict[str, Rebuild]:
    return {
        "one statement": work,
        "two different statements": work._replace(tables=2),
        "`Handlers.all` of five models": work._replace(tables=5, is_combined=True),
    }


def _compare_defer(postgres: Rebuild, sqlite: Rebuild, rounds: int) -> None:
    times = "listener, µs", "limit, µs", "alternative, µs"
    _row("database", "API", "for each event", *times, "times the limit", "times the alternative")
    print("|---" * 3 + "|--:" * 5 + "|")
    listeners = [partial(run_listener, api, "defer") for api in APIS.values()]
    for title, work in [*_workloads(postgres).items(), ("one statement", sqlite)]:
        *ours, limit, alternative = measure(work, rounds, *listeners, run_limit, run_alternative)
        for api, listener in zip(APIS, ours, strict=True):
            _row(work.database.title, api, title, *_cells(work, listener, limit, alternative))


def _compare_clock(near: Rebuild, rounds: int) -> None:
    _row("PostgreSQL", "for each event", "alternative, µs", *[f"{api}, times the alternative" for api in APIS])
    print("|---" * 2 + "|--:" * 4 + "|")
    dsn = near.database.address
    listeners = [partial(run_listener, api, "defer") for api in APIS.values()]
    with running("benchmarks.grpc_clients", f"--relay={conninfo_to_dict(dsn)['port']}", f"--delay={_DELAY}") as (
        port,
        _,
    ):
        distant = near._replace(database=in_postgres(make_conninfo(dsn, port=port)))
        for place, rebuild in ("on loopback", near), (f"{1000 * _DELAY:g} ms away", distant):
            for title, work in _workloads(rebuild).items():
                *ours, theirs = measure(work, rounds, *listeners, run_alternative)
                cells = [_with_range(list(map(truediv, times.clock, theirs.clock, strict=True))) for times in ours]
                _row(place, title, f"{1e6 * median(theirs.clock) / work.events:.1f}", *cells)


def _compare_stages(work: Rebuild, rounds: int) -> None:
    _row("handler", "listener, µs", "limit, µs", "times the limit")
    print("|---" + "|--:" * 3 + "|")
    run_typed = partial(run_listener, aio, "defer")
    without_tables = work._replace(tables=0)
    stages: dict[str, tuple[_Side, Rebuild]] = {
        "a function for lists that does nothing": (run_list_handler, without_tables),
        "typed `Handlers` that do nothing": (run_typed, without_tables),
        "typed `Handlers` with `defer`": (run_typed, work),
        "a function for lists with the limit's code": (run_list_handler, work),
    }
    work.append_events()
    *listeners, limit = _alternate([*stages.values(), (run_limit, work)], rounds)
    for title, times in zip(stages, listeners, strict=True):
        _row(title, *_cells(work, times, limit))


def _build_once(work: Rebuild) -> tuple[Times, int]:
    (times,) = measure(work, 1, partial(run_listener, aio, "defer"))
    return times, peak_memory()


def _show_growth(largest: Rebuild) -> None:
    _row("events", "seconds", "processor seconds", "processor time per event, µs", "peak memory, MiB")
    print("|--:" * 5 + "|")
    for work in largest._replace(events=largest.events // 10), largest:
        work.append_events()
        # A new process has its own peak of memory.
        with ProcessPoolExecutor(1, get_context("spawn")) as process:
            times, peak = process.submit(_build_once, work).result()
        figures = times.clock[0], times.processor[0], 1e6 * times.processor[0] / work.events, peak / 2**20
        _row(f"{work.events:,}", *[f"{figure:.1f}" for figure in figures])


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.read_models", description=__doc__)
    parser.add_argument("table", nargs="?", choices=_EVENTS, default="defer")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--events", type=int)
    arguments = parser.parse_args()
    events = arguments.events or _EVENTS[arguments.table]
    with running_node() as url, running_postgres() as server, TemporaryDirectory() as folder:
        postgres = Rebuild(url, in_postgres(server.dsn), events)
        sqlite = Rebuild(url, in_sqlite(Path(folder, "counts.db")), events)
        if arguments.table == "defer":
            _compare_defer(postgres, sqlite, arguments.rounds)
        elif arguments.table == "clock":
            _compare_clock(postgres, arguments.rounds)
        elif arguments.table == "stages":
            _compare_stages(postgres, arguments.rounds)
        else:
            _show_growth(postgres)


if __name__ == "__main__":
    _main()
