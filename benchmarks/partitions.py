"""Listeners with 16 partitions beside one without. `benchmarks.postgres` calls it.

Each event is counted in one of 1,000 rows, whose number is its key. The clock starts when all connections are open.
A figure is the median of the ratios within the rounds. As a program, this is the relay that delays the database.
"""

import socket
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from statistics import median
from typing import NamedTuple

import psycopg
import trio
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from benchmarks.connecting import settings
from benchmarks.peer import EVENT_SIZE, STORED_STREAM, running, running_peer
from trio_extreme import Event, Handlers, Listener, PostgresCheckpoints, PostgresTransaction, open_connection

PARTITIONS = 16
_KEYS = 1000
_DELAY = 0.001
_SETUP = "CREATE TABLE IF NOT EXISTS counts (key INTEGER PRIMARY KEY, many INTEGER)"
_COUNT = "INSERT INTO counts VALUES (%s, 1) ON CONFLICT (key) DO UPDATE SET many = counts.many + 1"
_COUNT_ALL = """
    INSERT INTO counts SELECT key, count(*) FROM unnest(CAST(%s AS integer[])) AS key GROUP BY key
    ON CONFLICT (key) DO UPDATE SET many = counts.many + excluded.many
"""


class Case(NamedTuple):
    """A kind of work, and the events of a round without partitions. With them, it has `factor` times as many."""

    title: str
    seconds: float
    batch: int | None
    is_far: bool
    events: int
    factor: int = 10


CASES = [
    Case("the handler waits 5 ms", 0.005, None, is_far=False, events=500),
    Case("the handler waits 5 ms, `batch=500`", 0.005, 500, is_far=False, events=1000),
    Case("the database is 1 ms away, `batch=500`", 0, 500, is_far=True, events=3000),
    Case("one statement for each list, `batch=500`", 0, 500, is_far=False, events=100_000, factor=1),
]


def _key(event: Event) -> int:
    return event.number % _KEYS


async def _time(dsn: str, port: int, case: Case, events: int, partitions: int | None) -> float:
    handlers, arrived, go, calls, is_done = Handlers(), [], trio.Event(), count(1), trio.Event()

    async def wait_for_others() -> None:
        arrived.append(time.perf_counter())
        if len(arrived) == (partitions or 1):
            go.set()
        await go.wait()

    async def handle_list(batch: list[Event], db: PostgresTransaction) -> None:
        if not go.is_set():
            await wait_for_others()
        await db.execute(_COUNT_ALL, [[event.json()["number"] % _KEYS for event in batch]])
        # `reached` waits for the rest.
        is_done.set()

    @handlers.otherwise
    async def handle(event: Event, db: PostgresTransaction) -> None:
        if not go.is_set():
            await wait_for_others()
        if case.seconds:
            await trio.sleep(case.seconds)
        await db.execute(_COUNT, [event.json()["number"] % _KEYS])
        if next(calls) == events:
            is_done.set()

    store, key = PostgresCheckpoints(dsn, setup=_SETUP), _key if partitions else None
    async with open_connection(settings(port)) as conn, trio.open_nursery() as nursery:
        listener = Listener(
            conn,
            STORED_STREAM,
            handle_list if case.factor == 1 else handlers,
            checkpoints=store,
            batch=case.batch,
            partitions=partitions,
            key=key,
        )
        await nursery.start(listener.run)
        await is_done.wait()
        await listener.reached(events - 1)
        seconds = time.perf_counter() - arrived[-1]
        nursery.cancel_scope.cancel()
    return seconds


def _rate(dsn: str, far_dsn: str, case: Case, partitions: int | None) -> float:
    events = case.events * (case.factor if partitions else 1)
    with running_peer(events, EVENT_SIZE) as port:
        rate = events / trio.run(_time, far_dsn if case.is_far else dsn, port, case, events, partitions)
    with psycopg.connect(dsn) as connection:
        assert connection.execute("SELECT sum(many) FROM counts").fetchone() == (events,)
        connection.execute("TRUNCATE counts, trio_extreme_checkpoints")
    print(f"{case.title}, {partitions or 'no'} partitions: {rate:,.0f} events/s", file=sys.stderr)
    return rate


def compare(dsn: str, cases: Sequence[Case], rounds: int) -> list[str]:
    """Return a row for each case: the median rates without and with partitions, and their ratio."""
    rows = []
    with running("benchmarks.partitions", str(conninfo_to_dict(dsn)["port"])) as (port, _):
        far_dsn = make_conninfo(dsn, port=port)
        for case in cases:
            rates = [[_rate(dsn, far_dsn, case, each) for each in (None, PARTITIONS)] for _ in range(rounds)]
            ratios = [many / one for one, many in rates]
            one, many = map(median, zip(*rates, strict=True))
            ratio = f"{median(ratios):.1f} ({min(ratios):.1f} to {max(ratios):.1f})"
            rows.append(f"| {case.title} | {one:,.0f} | {many:,.0f} | {ratio} |")
    return rows


def _carry(source: socket.socket, target: socket.socket, delay: float) -> None:
    with suppress(OSError):
        while data := source.recv(1 << 16):
            if delay:
                time.sleep(delay)
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def _relay(listener: socket.socket, port: int) -> None:
    # Threads, because Trio's timers are too coarse for a millisecond.
    while True:
        client, server = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
        for source, target, delay in ((client, server, _DELAY), (server, client, 0)):
            source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=_carry, args=(source, target, delay), daemon=True).start()


def _main() -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    threading.Thread(target=_relay, args=(listener, int(sys.argv[1])), daemon=True).start()
    print(listener.getsockname()[1], flush=True)
    sys.stdin.buffer.read()


if __name__ == "__main__":
    _main()
