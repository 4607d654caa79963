"""`python -m benchmarks.database_load`: what idle read models cost a PostgreSQL with its default limits.

Each replica is an asyncio process, whose listeners each have a version and a store of their own. The processor time is
that of the server's processes for their sessions, from /proc, so this needs Linux.
"""

import argparse
import asyncio
import sys
import time
from contextlib import suppress
from pathlib import Path
from statistics import median

from benchmarks.service import Service, open_service
from tests.support.postgres import query
from trio_extreme import ALL, DeadLetter, Event, Filter, PostgresCheckpoints, ReadModelVersion, aio

PARTITIONS = 16

_SESSIONS = "SELECT pid FROM pg_stat_activity WHERE application_name = 'trio_extreme'"
_SETTLING_TIME = 10.0
"""Seconds after a start, in which the replicas divide the partitions and close their idle connections."""
_ROUNDS = 3


async def _ignore(events: list[Event], db: aio.PostgresTransaction) -> None:
    pass


async def _run_replica(url: str, dsn: str, models: int, partitions: int) -> None:
    async with aio.open_connection(url) as conn:
        listeners = [
            aio.Listener(
                conn,
                ALL,
                _ignore,
                filter=Filter.by_stream("order-"),
                checkpoints=PostgresCheckpoints(dsn, version=ReadModelVersion(f"model{number}", "1"), pool_size=1),
                name=f"model{number}",
                standby=True,
                batch=500,
                on_error=DeadLetter(),
                partitions=partitions if partitions > 1 else None,
            )
            for number in range(models)
        ]
        async with aio.run_listeners(*listeners):
            print("started", flush=True)
            await asyncio.to_thread(sys.stdin.read)


def _start_replicas(service: Service, count: int, partitions: int) -> None:
    for _ in range(count):
        service.start(
            "benchmarks.database_load", "--replica", service.url, service.dsn, service.models, partitions
        ).read()


def _seconds_by_session(dsn: str) -> dict[int, float]:
    found = {}
    for (pid,) in query(dsn, _SESSIONS):
        with suppress(FileNotFoundError, ProcessLookupError):
            found[pid] = int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9
    return found


def _share_of_a_core(dsn: str, seconds: float) -> float:
    before = _seconds_by_session(dsn)
    began = time.monotonic()
    time.sleep(seconds)  # The period that is measured.
    after = _seconds_by_session(dsn)
    assert after, "no session of the server is in /proc"
    return sum(spent - before.get(pid, 0) for pid, spent in after.items()) / (time.monotonic() - began)


def measure(models: int, partitions: int, seconds: float, settling_time: float = _SETTLING_TIME) -> str:
    """Return the row of the table for two replicas with this many read models each."""
    with open_service(models) as service:
        _start_replicas(service, 2, partitions)
        time.sleep(settling_time)  # The work of starting must not count as idle load.
        sessions = service.connections()
        shares = [_share_of_a_core(service.dsn, seconds) for _ in range(_ROUNDS)]
        _start_replicas(service, 1, partitions)
        time.sleep(settling_time)  # Connections that only a start needs must not count.
        sessions_in_deploy = service.connections()
    share = median(shares)
    load = f"{share:.1%} ({min(shares):.1%} to {max(shares):.1%}) | {share / models:.2%}"
    return f"| {models} | {partitions} | {sessions} | {sessions_in_deploy} | {load} |"


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.database_load", description=__doc__)
    parser.add_argument("--seconds", type=float, default=10, help="of each round")
    parser.add_argument("--replica", nargs=4, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.replica:
        url, dsn, models, partitions = arguments.replica
        asyncio.run(_run_replica(url, dsn, int(models), int(partitions)))
        return
    print(
        "| read models | partitions of each | sessions of two replicas | sessions with a third replica "
        "| PostgreSQL's share of a core, two replicas | share for each read model |"
    )
    print("|--:" * 6 + "|")
    for models, partitions in (20, 1), (5, PARTITIONS), (10, PARTITIONS), (20, PARTITIONS):
        print(measure(models, partitions, arguments.seconds), flush=True)


if __name__ == "__main__":
    _main()
