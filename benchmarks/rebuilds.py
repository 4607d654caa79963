"""The sides of `benchmarks.read_models`: one rebuild, by a listener and by the loops that it is compared with.

Every side parses the same JSON with pydantic, sends the same upserts, and moves a checkpoint in each transaction.
"""

import asyncio
import json
import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import psycopg
import trio
from kurrentdbclient import KurrentDBClient
from pydantic import TypeAdapter

from benchmarks.grpc_works import Times
from trio_extreme import STOP, NewEvent, PostgresCheckpoints, SqliteCheckpoints, aio, blocking

BATCH = 500

_LAST = "Last"
"""The type of a further event, at which a listener stops. `reached` would poll during the whole rebuild."""

_KEYS = 1000
_EVENT_SIZE = 256
_TABLES = [f"counts{number}" for number in range(5)]
_SETUP = ";".join(f"CREATE TABLE IF NOT EXISTS {table} (key INTEGER PRIMARY KEY, many INTEGER)" for table in _TABLES)
_COUNT = "INSERT INTO {0} VALUES (%s, 1) ON CONFLICT (key) DO UPDATE SET many = {0}.many + 1"
_START = "INSERT INTO trio_extreme_checkpoints VALUES ('plain', '0')"
_MOVE = "UPDATE trio_extreme_checkpoints SET checkpoint = %s WHERE name = 'plain' AND checkpoint = %s"


@dataclass
class PersonCreated:
    """The data of each event."""

    number: int


_parse = TypeAdapter(PersonCreated).validate_json


@dataclass
class Database:
    """An empty database, and the two ways into it."""

    title: str
    address: str
    placeholder: str
    connect: Callable[[], Any]
    store_class: Callable[..., Any]

    def sql(self, text: str) -> str:
        return text.replace("%s", self.placeholder)


def in_postgres(dsn: str) -> Database:
    return Database("PostgreSQL", dsn, "%s", partial(psycopg.connect, dsn), PostgresCheckpoints)


def in_sqlite(path: Path) -> Database:
    def connect() -> sqlite3.Connection:
        db = sqlite3.connect(path)
        # The store has the same setting.
        db.execute("PRAGMA synchronous = NORMAL")
        return db

    return Database("SQLite", str(path), "?", connect, SqliteCheckpoints)


class Rebuild(NamedTuple):
    """The work of each side."""

    url: str
    database: Database
    events: int
    #: Each event changes one row in each table.
    tables: int = 1
    #: True if the listener has a read model for each table, instead of one handler for all.
    is_combined: bool = False

    @property
    def stream(self) -> str:
        return f"people{self.events}"

    @property
    def statements(self) -> list[str]:
        return [self.database.sql(_COUNT.format(table)) for table in _TABLES[: self.tables]]

    def append_events(self) -> None:
        """Write the stream, unless it exists."""
        with blocking.open_connection(self.url) as conn:
            if conn.last_number(self.stream) is None:
                stored = map(_data_of, range(self.events))
                while batch := list(islice(stored, BATCH)):
                    conn.append(self.stream, [NewEvent("PersonCreated", data, is_json=True) for data in batch])
                conn.append(self.stream, NewEvent(_LAST))

    def check_and_clear(self) -> None:
        with closing(self.database.connect()) as db:
            for table in _TABLES[: self.tables]:
                assert db.execute(f"SELECT sum(many) FROM {table}").fetchone() == (self.events,)  # noqa: S608 - ours
                db.execute(f"DELETE FROM {table}")  # noqa: S608 - ours
            db.execute("DELETE FROM trio_extreme_checkpoints")
            db.commit()


def _data_of(number: int) -> bytes:
    return json.dumps({"number": number}).encode().ljust(_EVENT_SIZE)


def _make_model(api: ModuleType, method: str, statements: list[str]) -> Any:
    def call(event: Any, db: Any) -> None:
        for sql in statements:
            getattr(db, method)(sql, [event.body.number % _KEYS])

    async def defer(event: Any, db: Any) -> None:
        for sql in statements:
            db.defer(sql, [event.body.number % _KEYS])

    async def execute(event: Any, db: Any) -> None:
        for sql in statements:
            await db.execute(sql, [event.body.number % _KEYS])

    handlers = api.Handlers()
    if api is blocking:
        handlers.on(PersonCreated)(call)
    else:
        handlers.on(PersonCreated)(defer if method == "defer" else execute)
    return handlers


def _make_listener(api: ModuleType, method: str, conn: Any, work: Rebuild) -> Any:
    async def stop(*_: object) -> object:
        return STOP

    groups = [[sql] for sql in work.statements] if work.is_combined else [work.statements]
    models = [_make_model(api, method, statements) for statements in groups]
    models[0].on(_LAST)((lambda *_: STOP) if api is blocking else stop)
    handlers = api.Handlers.all(*models) if work.is_combined else models[0]
    store = work.database.store_class(work.database.address, setup=_SETUP)
    return api.Listener(conn, work.stream, handlers, checkpoints=store, batch=BATCH)


async def _run_async_listener(api: ModuleType, method: str, work: Rebuild, times: Times) -> None:
    async with api.open_connection(work.url) as conn:
        listener = _make_listener(api, method, conn, work)
        with times.measure():
            await listener.run()


def _run_blocking_listener(method: str, work: Rebuild, times: Times) -> None:
    with blocking.open_connection(work.url) as conn:
        listener = _make_listener(blocking, method, conn, work)
        with times.measure():
            listener.run()


def run_listener(api: ModuleType, method: str, work: Rebuild, times: Times) -> None:
    """Rebuild with typed `Handlers` that call this method of `db`. This also creates the tables for the other sides."""
    if api is aio:
        asyncio.run(_run_async_listener(api, method, work, times))
    elif api is blocking:
        _run_blocking_listener(method, work, times)
    else:
        trio.run(_run_async_listener, api, method, work, times)


def _send_together(cursor: Any, statements: list[str], rows: list[list[int]]) -> None:
    for sql in statements:
        cursor.executemany(sql, rows)


def _send_each(cursor: Any, statements: list[str], rows: list[list[int]]) -> None:
    for row in rows:
        for sql in statements:
            cursor.execute(sql, row)


def _run_loop(stored: Iterable[bytes], send: Callable[..., None], work: Rebuild, times: Times) -> None:
    left = islice(stored, work.events)
    with closing(work.database.connect()) as db:
        cursor = db.cursor()
        cursor.execute(_START)
        db.commit()
        with times.measure():
            for start in range(0, work.events, BATCH):
                rows = [[_parse(data).number % _KEYS] for data in islice(left, BATCH)]
                cursor.execute(work.database.sql(_MOVE), [str(start + BATCH), str(start)])
                send(cursor, work.statements, rows)
                db.commit()


def run_plain_loop(work: Rebuild, times: Times) -> None:
    """Rebuild with an `executemany` for each table and batch. The blocking client is kurrentdbclient's cheaper one."""
    with KurrentDBClient(work.url) as client, client.subscribe_to_stream(work.stream) as events:
        _run_loop((event.data for event in events if event.type == "PersonCreated"), _send_together, work, times)


def run_blocking_statements(work: Rebuild, times: Times) -> None:
    """Rebuild from memory, with a blocking call for each statement."""
    _run_loop(list(map(_data_of, range(work.events))), _send_each, work, times)
