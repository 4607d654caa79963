"""`python -m benchmarks.live_listeners`: a listener compared with the loop that a user of kurrentdbclient would write.

The table `distant` has PostgreSQL one millisecond away, where round trips decide. The table `local` has SQLite and
PostgreSQL on this machine, where processor time decides. `live_loops.py` has the code of all sides.
"""

import argparse
import time
from collections.abc import Callable
from concurrent.futures import Executor, ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple
from uuid import uuid4

import psycopg

from benchmarks.live_loops import LOOPS, SIDES, Run, Work, new_order
from benchmarks.postgres_relay import DELAY, running_relay
from benchmarks.read_models import running_node
from benchmarks.rebuilds import BATCH, Database, in_postgres, in_sqlite
from tests.support.postgres import query, running_postgres
from trio_extreme import blocking

_DISTANT = [
    Work("one `defer`", "defer", 110),
    Work("three times `defer`", "defer", 110, statements=3),
    Work("one `execute`", "execute", 110),
    Work("one `defer`, from the append to the commit", "defer", 40, batch=BATCH, is_live=True),
]
_LOCAL = [
    Work("`execute`, no `batch`", "execute", 500),
    Work("`defer`, no `batch`", "defer", 500),
    Work(f"`execute`, `batch={BATCH}`", "execute", 4 * BATCH, batch=BATCH),
    Work(f"`defer`, `batch={BATCH}`", "defer", 4 * BATCH, batch=BATCH),
]
_HEADINGS = "API", "listener, µs", "loop, µs", "times as fast, by the clock", "by processor time"
_STREAM = "orders"

_PAUSE = 0.02
"""Seconds between a commit and the next live event, in which each side becomes idle."""

_PATIENCE = 30
"""Seconds after which the writer gives up waiting for a commit."""

_NOTIFY = """
    CREATE OR REPLACE FUNCTION announce() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NOTIFY sales; RETURN NULL; END';
    CREATE TRIGGER announce AFTER INSERT OR UPDATE ON sales FOR EACH ROW EXECUTE FUNCTION announce()
"""


class Cost(NamedTuple):
    """The seconds and round trips of one event."""

    clock: float
    processor: float
    round_trips: float


def _cost_of(run: Run) -> Cost:
    run.check_rows()
    events = run.work.events - run.work.warm_up
    return Cost(run.times.clock[0] / events, run.times.processor[0] / events, run.round_trips / events)


def _measure_backlog(make_run: Callable[..., Run], side: str) -> Cost:
    run = make_run(stream=_STREAM)
    run.create_tables()
    SIDES[side](run)
    return _cost_of(run)


def _measure_live(writer: Executor, dsn: str, make_run: Callable[..., Run], side: str) -> Cost:
    run = make_run(stream=uuid4().hex)
    run.create_tables()
    query(dsn, _NOTIFY)
    delays = writer.submit(_time_commits, run.url, run.stream, dsn, run.work.events)
    SIDES[side](run)
    clock = median(delays.result()[run.work.warm_up :])
    return _cost_of(run)._replace(clock=clock)


def _time_commits(url: str, stream: str, dsn: str, events: int) -> list[float]:
    """Append events one by one. Return the seconds from each append until PostgreSQL announces its commit."""
    delays: list[float] = []
    with blocking.open_connection(url) as conn, psycopg.connect(dsn, autocommit=True) as db:
        db.execute("LISTEN sales")
        try:
            for number in range(events):
                began = time.perf_counter()
                conn.append(stream, new_order(number))
                assert list(db.notifies(timeout=_PATIENCE, stop_after=1)), f"event {number} was not committed"
                delays.append(time.perf_counter() - began)
                time.sleep(_PAUSE)
        finally:
            # Even after a failure, the side needs its last event in order to stop.
            conn.append(stream, [new_order(number) for number in range(len(delays), events + 1)])
    return delays


def _alternate(measure: Callable[[str], Cost], rounds: int) -> dict[str, list[Cost]]:
    costs: dict[str, list[Cost]] = {side: [] for side in SIDES}
    for turn in range(rounds):
        for side in reversed(SIDES) if turn % 2 else SIDES:
            costs[side].append(measure(side))
    return costs


def _row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def _cells(listener: list[Cost], loop: list[Cost]) -> list[str]:
    cells = [f"{1e6 * median(cost.clock for cost in costs):,.0f}" for costs in (listener, loop)]
    for kind in "clock", "processor":
        ratios = [getattr(theirs, kind) / getattr(ours, kind) for ours, theirs in zip(listener, loop, strict=True)]
        cells.append(f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")
    return cells


def _compare_distant(url: str, dsn: str, rounds: int) -> None:
    _row(f"PostgreSQL {1000 * DELAY:g} ms away", *_HEADINGS, "round trips, listener", "round trips, loop")
    print("|---" * 2 + "|--:" * 6 + "|")
    with running_relay(dsn) as relay, ProcessPoolExecutor(1, get_context("spawn")) as writer:
        for work in _DISTANT:
            make_run = partial(Run, url, database=in_postgres(relay.dsn), work=work, relay=relay)
            if work.is_live:
                costs = _alternate(partial(_measure_live, writer, dsn, make_run), rounds)
            else:
                costs = _alternate(partial(_measure_backlog, make_run), rounds)
            for api, loop in LOOPS.items():
                trips = [f"{median(cost.round_trips for cost in costs[side]):.1f}" for side in (api, loop)]
                _row(work.title, api, *_cells(costs[api], costs[loop]), *trips)


def _compare_local(url: str, databases: list[Database], rounds: int) -> None:
    _row("local database", "handler", *_HEADINGS)
    print("|---" * 3 + "|--:" * 4 + "|")
    for database in databases:
        for work in _LOCAL:
            make_run = partial(Run, url, database=database, work=work)
            costs = _alternate(partial(_measure_backlog, make_run), rounds)
            for api, loop in LOOPS.items():
                _row(database.title, work.title, api, *_cells(costs[api], costs[loop]))


def _append_backlog(url: str) -> None:
    with blocking.open_connection(url) as conn:
        for _ in range(max(work.events for work in _LOCAL) // BATCH + 1):
            conn.append(_STREAM, [new_order(number) for number in range(BATCH)])


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.live_listeners", description=__doc__)
    parser.add_argument("table", choices=["distant", "local"])
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    with running_node() as url, running_postgres() as server, TemporaryDirectory() as folder:
        _append_backlog(url)
        if arguments.table == "distant":
            _compare_distant(url, server.dsn, arguments.rounds)
        else:
            _compare_local(url, [in_sqlite(Path(folder, "sales.db")), in_postgres(server.dsn)], arguments.rounds)


if __name__ == "__main__":
    _main()
