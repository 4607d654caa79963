"""The bulk work of `benchmarks.releases`. It uses only names that the last release has too.

This process takes the title of a work from each line of its input, and prints the processor seconds for one event.
"""

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

import trio

import trio_extreme
from benchmarks.grpc_works import Times
from trio_extreme import (
    START,
    STOP,
    Aggregates,
    Connection,
    EventTypes,
    MemoryCheckpoints,
    NewAppend,
    NewEvent,
    PersistentSettings,
    PostgresCheckpoints,
    SqliteCheckpoints,
    TypedEvent,
    aio,
    open_connection,
)

STREAM = "sales"
EVENTS = 10_000
_SETUP = "CREATE TABLE IF NOT EXISTS sales (item INTEGER PRIMARY KEY, many INTEGER)"
_COUNT = "INSERT INTO sales VALUES (%s, 1) ON CONFLICT (item) DO UPDATE SET many = sales.many + 1"


@dataclass
class Sold:
    """The data of each event."""

    item: int
    text: str


_TYPES = EventTypes(Sold)


class Places(NamedTuple):
    """Where the events and the read models are."""

    url: str
    dsn: str
    folder: str


def new_events(count: int) -> list[NewEvent]:
    return [NewEvent.of(Sold(number % 50, "x" * 180)) for number in range(count)]


async def _read(conn: Connection) -> None:
    assert sum([1 async for _ in conn.read_stream(STREAM)]) == EVENTS


async def _read_typed(conn: Connection) -> None:
    assert len([_TYPES.decode(event) async for event in conn.read_stream(STREAM)]) == EVENTS


async def _catch_up(conn: Connection) -> None:
    async with conn.subscribe(STREAM) as events:
        async for event in events:
            if event.number == EVENTS - 1:
                break


async def _consume(conn: Connection) -> None:
    group = uuid4().hex
    await conn.create_persistent(STREAM, group, PersistentSettings(start_from=START))
    async with conn.subscribe_persistent(STREAM, group, in_flight=150) as events:
        async for event in events:
            await events.ack(event)
            if event.number == EVENTS - 1:
                break
    await conn.delete_persistent(STREAM, group)


async def _append(conn: Connection) -> None:
    stream = uuid4().hex
    for _ in range(EVENTS // 500):
        await conn.append(stream, new_events(500))


async def _append_many(conn: Connection) -> None:
    await conn.append_many([NewAppend(uuid4().hex, new_events(20)) for _ in range(EVENTS // 20)])


async def _load(conn: Connection) -> None:
    counts = Aggregates(conn, _TYPES, initial=int, evolve=lambda count, _body: count + 1)
    assert (await counts.load(STREAM))[0] == EVENTS


async def _listen(conn: Any, store: Any, sql: str | None = None, batch: int | None = None) -> None:
    api: Any = trio_extreme if isinstance(conn, Connection) else aio

    async def count(event: TypedEvent[Sold], db: Any) -> object:
        db.defer(sql, [event.body.item])
        return await stop_at_the_end(event)

    async def stop_at_the_end(event: TypedEvent[Sold]) -> object:
        return STOP if event.number == EVENTS - 1 else None

    handlers = api.Handlers()
    handlers.on(Sold)(count if sql else stop_at_the_end)
    await api.Listener(conn, STREAM, handlers, checkpoints=store, name=uuid4().hex, batch=batch).run()


def _on_trio(work: Callable[[Connection], Awaitable[None]], places: Places, times: Times) -> None:
    async def run() -> None:
        async with open_connection(places.url) as conn:
            await conn.last_number(STREAM)
            with times.measure():
                await work(conn)

    trio.run(run)


def _on_asyncio(work: Callable[[aio.Connection], Awaitable[None]], places: Places, times: Times) -> None:
    async def run() -> None:
        async with aio.open_connection(places.url) as conn:
            await conn.last_number(STREAM)
            with times.measure():
                await work(conn)

    asyncio.run(run())


def _rebuild_postgres(places: Places, times: Times) -> None:
    # The checkpoint of an earlier run in the same schema would make this listener look renamed.
    store = PostgresCheckpoints(places.dsn, setup=_SETUP, schema=f"run_{uuid4().hex}")
    _on_asyncio(partial(_listen, store=store, sql=_COUNT, batch=500), places, times)


def _rebuild_sqlite(places: Places, times: Times) -> None:
    store = SqliteCheckpoints(Path(places.folder, f"{uuid4().hex}.db"), setup=_SETUP)
    _on_asyncio(partial(_listen, store=store, sql=_COUNT.replace("%s", "?"), batch=500), places, times)


def _export(places: Places, times: Times) -> None:
    command = [sys.executable, "-m", "trio_extreme", "export", STREAM, "--url", places.url]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        _, process.returncode, usage = os.wait4(process.pid, 0)
    assert process.returncode == 0
    times.processor.append(usage.ru_utime + usage.ru_stime)


WORKS: dict[str, Callable[[Places, Times], None]] = {
    "read a stream": partial(_on_trio, _read),
    "read typed events": partial(_on_trio, _read_typed),
    "catch up": partial(_on_trio, _catch_up),
    "consume a group, `in_flight=150`": partial(_on_trio, _consume),
    "append 500 typed events at a time": partial(_on_trio, _append),
    "`append_many`, 20 typed events for each stream": partial(_on_trio, _append_many),
    "load an aggregate": partial(_on_trio, _load),
    "a listener with `MemoryCheckpoints`": partial(_on_trio, lambda conn: _listen(conn, MemoryCheckpoints())),
    "the same under asyncio": partial(_on_asyncio, lambda conn: _listen(conn, MemoryCheckpoints())),
    "a rebuild in PostgreSQL under asyncio, `batch=500`": _rebuild_postgres,
    "the same in SQLite": _rebuild_sqlite,
    "the command `export`": _export,
}


def _main() -> None:
    places = Places(*sys.argv[1:])
    print(json.dumps(trio_extreme.__file__), flush=True)
    for title in sys.stdin:
        times = Times()
        WORKS[title.strip()](places, times)
        print(times.processor[0] / EVENTS, flush=True)


if __name__ == "__main__":
    _main()
