"""An asyncio service with twenty listeners. deployment.py runs it with today's package and with that of a release.

No handler is idempotent: each adds two rows for an event. An event can name a replica in which it fails, and a gate at
which its handlers wait: before their statements, or with `stall` after them. Each line of standard input opens a gate,
and the end of the input stops the service.
"""

import asyncio
import json
import sys
from collections import defaultdict
from functools import partial
from itertools import product
from pathlib import Path

import trio_extreme
from trio_extreme import ALL, DeadLetter, Filter, Handlers, PostgresCheckpoints, ReadModelVersion, aio

PACKAGE_FOLDER = Path(trio_extreme.__file__).resolve().parents[1]
SETUP = "CREATE TABLE IF NOT EXISTS applied (id SERIAL, listener TEXT, replica TEXT, stream TEXT, number INT, half INT)"
INSERT = "INSERT INTO applied VALUES (DEFAULT, %s, %s, %s, %s, %s)"


async def defer(db, first, second):
    db.defer(INSERT, first)
    db.defer(INSERT, second)


async def execute(db, first, second):
    await db.execute(INSERT, first)
    await db.execute(INSERT, second)


async def defer_first(db, first, second):
    db.defer(INSERT, first)
    await db.execute(INSERT, second)


async def defer_last(db, first, second):
    await db.execute(INSERT, first)
    db.defer(INSERT, second)


async def executemany(db, first, second):
    await db.executemany(INSERT, [first, second])


STYLES = [defer, execute, defer_first, defer_last, executemany]
OPTIONS = [{}, {"batch": 50}, {"partitions": 2}, {"batch": 50, "partitions": 2}]
LISTENERS = {"-".join([style.__name__, *options]): (style, options) for style, options in product(STYLES, OPTIONS)}


def in_copy(connection, wait):
    with connection.cursor().copy("COPY applied FROM STDIN"):
        wait()


def in_pipeline(connection, wait):
    with connection.pipeline():
        connection.execute("SELECT 1").fetchall()
        wait()


async def stall(db, place, wait):
    """Keep the transaction open. PostgreSQL's idle timers do not run in a COPY or a pipeline."""
    if place == "transaction":
        await db.execute("SELECT 1")
        await wait()
    else:
        loop = asyncio.get_running_loop()
        function = {"copy": in_copy, "pipeline": in_pipeline}[place]
        await db.run(function, lambda: asyncio.run_coroutine_threadsafe(wait(), loop).result())


def own_version(listener, version):
    return ReadModelVersion(listener.replace("-", "_"), version)


async def serve(replica, url, dsn, version, stream, *, store_timeout, has_own_versions, names):
    gates = defaultdict(asyncio.Event)

    async def wait_at(gate, name):
        print(f"{name} is at {gate}", flush=True)
        await gates[gate].wait()

    async def handle(name, style, event, db):
        if gate := event.json().get("gate"):
            await wait_at(gate, name)
        row = [name, replica, event.stream, event.number]
        await style(db, [*row, 1], [*row, 2])
        if gate := event.json().get("stall"):
            await stall(db, event.json()["places"][name], partial(wait_at, gate, name))
        if event.json().get("fails_in") == replica:
            raise ValueError("this replica cannot handle the event")

    def handlers_of(name, style):
        handlers = Handlers()
        handlers.on("Ordered")(partial(handle, name, style))
        return handlers

    conn = aio.open_connection(url)
    model = version and ReadModelVersion("model", version)
    make_store = partial(PostgresCheckpoints, dsn, setup=SETUP, timeout=store_timeout)
    stores = dict.fromkeys(LISTENERS, make_store(version=model))
    if has_own_versions:
        stores = {name: make_store(version=own_version(name, version)) for name in LISTENERS}
    common = {"standby": True, "on_error": DeadLetter()}
    if stream == ALL:
        common["filter"] = Filter.by_stream("orders-")
    listeners = [
        aio.Listener(conn, stream, handlers_of(name, style), name=name, checkpoints=stores[name], **common, **options)
        for name, (style, options) in LISTENERS.items()
        if name in names
    ]
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async with conn, aio.run_listeners(*listeners):
        print(f"running {PACKAGE_FOLDER}", flush=True)
        async for line in lines:
            gates[line.decode().strip()].set()


if __name__ == "__main__":
    *arguments, seconds, has_own_versions, names = json.loads(sys.argv[1])
    asyncio.run(serve(*arguments, store_timeout=seconds, has_own_versions=has_own_versions, names=names))
