"""`python -m benchmarks.read_models`: the processor time of a rebuild with each API, compared with a plain loop.

Typed `Handlers` send one upsert for each event, with `batch=500`. The plain loop has the events' JSON in memory, parses
it with pydantic, executes the same upserts, and moves a checkpoint in each transaction of 500 events. The listeners get
their events from a stub server in another process. The processor time of PostgreSQL does not count on either side.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from types import ModuleType
from typing import Any

import psycopg
import trio
from pydantic import TypeAdapter

import trio_extreme
from benchmarks.connecting import settings
from benchmarks.peer import EVENT_SIZE, STORED_STREAM, running_peer
from tests.support.postgres import running_postgres
from trio_extreme import PostgresCheckpoints, SqliteCheckpoints, aio, blocking

BATCH = 500
APIS = {"asyncio": aio, "blocking": blocking, "Trio": trio_extreme}
METHODS = ("defer", "execute")

_KEYS = 1000
_SETUP = "CREATE TABLE IF NOT EXISTS counts (key INTEGER PRIMARY KEY, many INTEGER)"
_COUNT = "INSERT INTO counts VALUES (%s, 1) ON CONFLICT (key) DO UPDATE SET many = counts.many + 1"
_MOVE = "UPDATE trio_extreme_checkpoints SET checkpoint = %s WHERE name = 'plain' AND checkpoint = %s"


@dataclass
class PersonCreated:
    """The data of the stub server's events."""

    number: int


@dataclass
class Database:
    """An empty database, and the two ways into it."""

    title: str
    placeholder: str
    connect: Callable[[], Any]
    make_store: Callable[[], Any]

    def sql(self, text: str) -> str:
        return text.replace("%s", self.placeholder)

    def check_and_clear(self, events: int) -> None:
        with closing(self.connect()) as db:
            assert db.execute("SELECT sum(many) FROM counts").fetchone() == (events,)
            db.execute("DELETE FROM counts")
            db.execute("DELETE FROM trio_extreme_checkpoints")
            db.commit()


def in_postgres(dsn: str) -> Database:
    return Database("PostgreSQL", "%s", partial(psycopg.connect, dsn), partial(PostgresCheckpoints, dsn, setup=_SETUP))


def in_sqlite(path: Path) -> Database:
    def connect() -> sqlite3.Connection:
        db = sqlite3.connect(path)
        # The store has the same setting.
        db.execute("PRAGMA synchronous = NORMAL")
        return db

    return Database("SQLite", "?", connect, partial(SqliteCheckpoints, path, setup=_SETUP))


def _make_listener(api: ModuleType, conn: Any, database: Database, method: str) -> Any:
    def call(event: Any, db: Any) -> None:
        getattr(db, method)(count, [event.body.number % _KEYS])

    async def defer(event: Any, db: Any) -> None:
        db.defer(count, [event.body.number % _KEYS])

    async def execute(event: Any, db: Any) -> None:
        await db.execute(count, [event.body.number % _KEYS])

    count = database.sql(_COUNT)
    handlers = api.Handlers()
    if api is blocking:
        handlers.on(PersonCreated)(call)
    else:
        handlers.on(PersonCreated)(defer if method == "defer" else execute)
    return api.Listener(conn, STORED_STREAM, handlers, checkpoints=database.make_store(), batch=BATCH, paused=True)


async def _time_async_listener(api: ModuleType, port: int, database: Database, method: str, events: int) -> float:
    async with api.open_connection(settings(port)) as conn:
        listener = _make_listener(api, conn, database, method)
        async with api.run_listeners(listener):
            began = time.process_time()
            listener.resume()
            await listener.reached(events - 1)
            return time.process_time() - began


def _time_listener(api: ModuleType, port: int, database: Database, method: str, events: int) -> float:
    if api is aio:
        return asyncio.run(_time_async_listener(api, port, database, method, events))
    if api is trio_extreme:
        return trio.run(_time_async_listener, api, port, database, method, events)
    with blocking.open_connection(settings(port)) as conn:
        listener = _make_listener(api, conn, database, method)
        with blocking.run_listeners(listener):
            began = time.process_time()
            listener.resume()
            listener.reached(events - 1)
            return time.process_time() - began


def _time_plain_loop(database: Database, events: int) -> float:
    stored = [json.dumps({"number": number}).encode().ljust(EVENT_SIZE) for number in range(events)]
    parse = TypeAdapter(PersonCreated).validate_json
    count = database.sql(_COUNT)
    with closing(database.connect()) as db:
        cursor = db.cursor()
        cursor.execute("INSERT INTO trio_extreme_checkpoints VALUES ('plain', '0')")
        db.commit()
        began = time.process_time()
        for start in range(0, events, BATCH):
            cursor.execute(database.sql(_MOVE), [str(start + BATCH), str(start)])
            for data in stored[start : start + BATCH]:
                cursor.execute(count, [parse(data).number % _KEYS])
            db.commit()
        return time.process_time() - began


def measure(database: Database, events: int, rounds: int) -> dict[tuple[str, str], list[tuple[float, float]]]:
    """Return, for each API and method, the seconds per event of the listener and of the plain loop in each round."""
    results: dict[tuple[str, str], list[tuple[float, float]]] = {(api, each): [] for api in APIS for each in METHODS}
    with running_peer(events, EVENT_SIZE) as port:
        for _ in range(rounds):
            for (api, method), pairs in results.items():
                ours = _time_listener(APIS[api], port, database, method, events)
                database.check_and_clear(events)
                plain = _time_plain_loop(database, events)
                database.check_and_clear(events)
                pairs.append((ours / events, plain / events))
    return results


def _cells(pairs: list[tuple[float, float]]) -> str:
    ratios = [ours / plain for ours, plain in pairs]
    micros = 1e6 * median(ours for ours, _ in pairs)
    return f"{micros:.0f} | {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.read_models", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--events", type=int, default=5000)
    arguments = parser.parse_args()
    print("| database | API | `defer`, µs per event | times the plain loop | `execute`, µs | times the plain loop |")
    print("|---|---|--:|--:|--:|--:|")
    with running_postgres() as server, TemporaryDirectory() as folder:
        for database in in_postgres(server.dsn), in_sqlite(Path(folder, "counts.db")):
            results = measure(database, arguments.events, arguments.rounds)
            for api in APIS:
                cells = " | ".join(_cells(results[api, method]) for method in METHODS)
                print(f"| {database.title} | {api} | {cells} |", flush=True)


if __name__ == "__main__":
    _main()
