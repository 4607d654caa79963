"""The sides of `benchmarks.live_listeners`: a listener, and the loop that a user of kurrentdbclient would write.

Every side parses the same JSON, sends the same upserts, and moves a checkpoint in each transaction.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any, NamedTuple

import aiosqlite
import psycopg
import trio
from kurrentdbclient import AsyncKurrentDBClient, KurrentDBClient

import trio_extreme
from benchmarks.grpc_works import TYPE, Times
from benchmarks.postgres_relay import Relay
from benchmarks.rebuilds import Database
from trio_extreme import STOP, Event, NewEvent, aio, blocking

_SETUP = [
    *[f"DROP TABLE IF EXISTS {table}" for table in ("sales", "progress", "trio_extreme_checkpoints")],
    "DROP VIEW IF EXISTS trio_extreme_checkpoints_existed",
    "CREATE TABLE sales (item INTEGER PRIMARY KEY, many INTEGER)",
    "CREATE TABLE progress (name TEXT PRIMARY KEY, number INTEGER)",
    "INSERT INTO progress VALUES ('sales', -1)",
]
_COUNT = "INSERT INTO sales VALUES (%s, 1) ON CONFLICT (item) DO UPDATE SET many = sales.many + 1"
_MOVE = "UPDATE progress SET number = %s WHERE name = 'sales' AND number = %s"


def new_order(number: int) -> NewEvent:
    return NewEvent.json(TYPE, {"item": number % 50, "text": "x" * 180})


class Work(NamedTuple):
    """What each side does."""

    title: str
    #: The method of `db` that the listener's handler calls. The loop always waits for each statement.
    method: str
    #: The stream has one more event, at which each side stops.
    events: int
    statements: int = 1
    batch: int | None = None
    #: True if each event is appended only after the previous one is committed.
    is_live: bool = False

    @property
    def warm_up(self) -> int:
        """The first events, which do not count. During them, both sides log in and prepare their statements."""
        return max(10, self.events_per_commit)

    @property
    def events_per_commit(self) -> int:
        """The size of the loop's transactions. It cannot wait for a full batch of live events."""
        return 1 if self.is_live else self.batch or 1


@dataclass
class Run:
    """One measurement of one side."""

    url: str
    stream: str
    database: Database
    work: Work
    relay: Relay | None = None
    times: Times = field(default_factory=Times)
    round_trips: int = 0

    def __post_init__(self) -> None:
        self.count = self.database.sql(_COUNT)
        self.move = self.database.sql(_MOVE)

    def create_tables(self) -> None:
        with closing(self.database.connect()) as db:
            if self.database.title == "SQLite":
                db.execute("PRAGMA journal_mode = WAL")
            for sql in _SETUP:
                db.execute(sql)
            db.commit()

    def check_rows(self) -> None:
        with closing(self.database.connect()) as db:
            assert db.execute("SELECT sum(many) FROM sales").fetchone() == (self.work.events * self.work.statements,)

    def take(self, number: int, data: bytes) -> list[int] | None:
        """Return the parameters of an event's statements. At the last event, end the measurement and return None."""
        if number == self.work.warm_up:
            self.times.start()
            if self.relay:
                self.relay.round_trips.value = 0
        if number < self.work.events:
            return [json.loads(data)["item"]]
        self.times.stop()
        if self.relay:
            self.round_trips = self.relay.round_trips.value
        return None


def _make_listener(api: ModuleType, conn: Any, handle: Callable[..., object], run: Run) -> Any:
    handlers = api.Handlers()
    handlers.on(TYPE)(handle)
    store = run.database.store_class(run.database.address)
    return api.Listener(conn, run.stream, handlers, checkpoints=store, batch=run.work.batch)


async def _run_async_listener(api: ModuleType, run: Run) -> None:
    async def handle(event: Event, db: Any) -> object:
        if (row := run.take(event.number, event.data)) is None:
            return STOP
        for _ in range(run.work.statements):
            if run.work.method == "defer":
                db.defer(run.count, row)
            else:
                await db.execute(run.count, row)
        return None

    async with api.open_connection(run.url) as conn:
        await _make_listener(api, conn, handle, run).run()


def _run_blocking_listener(run: Run) -> None:
    def handle(event: Event, db: Any) -> object:
        if (row := run.take(event.number, event.data)) is None:
            return STOP
        for _ in range(run.work.statements):
            getattr(db, run.work.method)(run.count, row)
        return None

    with blocking.open_connection(run.url) as conn:
        _make_listener(blocking, conn, handle, run).run()


@asynccontextmanager
async def _connect(database: Database) -> AsyncIterator[Any]:
    if database.title == "SQLite":
        async with aiosqlite.connect(database.address) as sqlite:
            # The store has the same setting.
            await sqlite.execute("PRAGMA synchronous = NORMAL")
            yield sqlite
    else:
        async with await psycopg.AsyncConnection.connect(database.address) as postgres:
            yield postgres


async def _run_async_loop(run: Run) -> None:
    size = run.work.events_per_commit
    async with AsyncKurrentDBClient(run.url) as client:
        await client.connect()
        async with _connect(run.database) as db, await client.subscribe_to_stream(run.stream) as events:
            async for event in events:
                number = event.stream_position
                if (row := run.take(number, event.data)) is None:
                    break
                for _ in range(run.work.statements):
                    await db.execute(run.count, row)
                if (number + 1) % size == 0:
                    await db.execute(run.move, [number, number - size])
                    await db.commit()


def _run_blocking_loop(run: Run) -> None:
    size = run.work.events_per_commit
    with (
        KurrentDBClient(run.url) as client,
        closing(run.database.connect()) as db,
        client.subscribe_to_stream(run.stream) as events,
    ):
        for event in events:
            number = event.stream_position
            if (row := run.take(number, event.data)) is None:
                break
            for _ in range(run.work.statements):
                db.execute(run.count, row)
            if (number + 1) % size == 0:
                db.execute(run.move, [number, number - size])
                db.commit()


SIDES: dict[str, Callable[[Run], None]] = {
    "asyncio": lambda run: asyncio.run(_run_async_listener(aio, run)),
    "asyncio loop": lambda run: asyncio.run(_run_async_loop(run)),
    "Trio": lambda run: trio.run(_run_async_listener, trio_extreme, run),
    "blocking": _run_blocking_listener,
    "blocking loop": _run_blocking_loop,
}
"""In this order, each listener runs next to its loop."""

LOOPS = {"asyncio": "asyncio loop", "blocking": "blocking loop", "Trio": "asyncio loop"}
"""Each API, with the loop that it is compared with. kurrentdbclient has no client for Trio."""
