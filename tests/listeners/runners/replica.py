"""A replica in a process of its own: `python -m tests.listeners.runners.replica URL DATABASE`."""

import argparse
import os
import signal
import time
from pathlib import Path

import trio

from trio_extreme import (
    FileCheckpoints,
    Handlers,
    Listener,
    Park,
    PostgresCheckpoints,
    Settings,
    Skip,
    SqliteCheckpoints,
    open_connection,
)

SETUP = "CREATE TABLE IF NOT EXISTS seen (number INTEGER, pid INTEGER)"
INSERT = "INSERT INTO seen VALUES (%s, %s)"


def freeze():
    os.kill(os.getpid(), signal.SIGSTOP)
    # In a thread, the signal may take a moment.
    time.sleep(0.1)


def freeze_in_copy(connection):
    with connection.cursor().copy("COPY seen FROM STDIN"):
        freeze()


def freeze_in_pipeline(connection):
    def rows():
        yield from [[-1, 0]] * 1000
        freeze()

    with connection.cursor() as cursor:
        cursor.executemany(INSERT, rows())


HALTS = {
    "transaction": lambda connection: freeze(),
    "copy": freeze_in_copy,
    "pipeline": freeze_in_pipeline,
    "query": lambda connection: connection.execute("SELECT pg_sleep(1000)"),
}


handlers = Handlers()


@handlers.otherwise
async def insert_one(event, db):
    # An added column outdates this statement once it is prepared.
    await db.fetchall("SELECT * FROM seen LIMIT 0")
    if event.number % 4 > 1:
        db.defer(INSERT, [event.number, os.getpid()])
    elif event.number % 4:
        await db.execute(INSERT, [event.number, os.getpid()])
    else:
        await db.executemany(INSERT, [[event.number, os.getpid()]])
    if event.type == "Bad" and event.number % 3:
        db.defer("SELECT 1 / 0")
    elif event.type == "Bad":
        await db.execute("SELECT 1 / 0")
    # So that faults often hit an open transaction, though not during a whole rebuild.
    if time.time() - event.created.timestamp() < 1:
        await trio.sleep(0.02)


async def main(arguments):
    halts = [HALTS[arguments.halt]] if arguments.halt else []

    async def handle(given, db=None):
        if db is not None:
            insert = INSERT if "://" in arguments.database else INSERT.replace("%s", "?")
            await db.executemany(insert, [[event.number, os.getpid()] for event in given])
            # So that faults often hit an open transaction.
            await trio.sleep(0.02)
        if halts:
            await db.run(halts.pop())

    if arguments.database.endswith("address"):
        store = PostgresCheckpoints(Path(arguments.database).read_text, setup=SETUP, timeout=arguments.timeout)
    elif "://" in arguments.database:
        store = PostgresCheckpoints(arguments.database, setup=SETUP, timeout=arguments.timeout)
    elif arguments.database.endswith(".json"):
        store = FileCheckpoints(arguments.database)
    else:
        store = SqliteCheckpoints(arguments.database, setup=SETUP)
    settings = Settings.from_url(arguments.url).replace(max_reconnect_delay=0.5, opening_timeout=600)
    async with open_connection(settings) as conn, trio.open_nursery() as nursery:
        # With Skip, a lost database that is taken for the handler's fault loses an event.
        options = {"handle": handle, "batch": 3, "on_error": Skip()}
        if arguments.park:
            options = {"handle": handlers, "batch": 100, "on_error": Park("parked")}
        listener = Listener(conn, "people", checkpoints=store, standby=True, **options)
        await nursery.start(listener.run)
        print("started", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("url")
    parser.add_argument("database", help="a DSN, a file `address` with one, an SQLite file or a JSON file")
    parser.add_argument("--timeout", type=float, default=2)
    parser.add_argument("--halt", choices=HALTS, help="where the first transaction stands still")
    parser.add_argument("--park", action="store_true", help="use Handlers, and park the events of type Bad")
    trio.run(main, parser.parse_args())
