"""A program whose names are members of a `(str, Enum)` class. test_enum_upgrade_steps.py runs it with 0.11.0 too.

The arguments are the name of a function, and its keyword arguments as JSON. "Names.LOANS" stands for that member.
"""

import json
import sys
from contextlib import asynccontextmanager, suppress
from enum import Enum
from functools import partial

import psycopg
import trio

from trio_extreme import (
    CheckpointError,
    Listener,
    PostgresCheckpoints,
    ProjectionNotFound,
    ReadModelVersion,
    open_admin,
    open_connection,
    run_listeners,
)

SETUP = "CREATE TABLE IF NOT EXISTS applied (number INT)"
QUERY = "fromStream('loans').when({$any: state => state})"
PATIENCE = 60


class Names(str, Enum):  # noqa: UP042 - a StrEnum is formatted as its value
    LOANS = "loans"
    TOTALS = "totals"
    V2 = "v2"


async def apply(event, db):
    await db.execute("INSERT INTO applied VALUES (%s)", [event.number])


async def empty(db):
    await db.execute("DELETE FROM applied")


@asynccontextmanager
async def running(url, dsn, *, stream="loans", schema=None, **options):
    if "key_version" in options:
        options["key"] = lambda event: event.number
    async with open_connection(url) as conn:
        store = PostgresCheckpoints(dsn, setup=SETUP, schema=schema)
        listener = Listener(conn, stream, apply, checkpoints=store, **options)
        async with run_listeners(listener):
            yield listener


async def listen(url, dsn, *, rebuild=False, **options):
    with trio.fail_after(PATIENCE):
        async with running(url, dsn, **options) as listener:
            if rebuild:
                await listener.rebuild(empty)
            await listener.catch_up()


async def listen_until(url, dsn, checkpoint, **options):
    """Wait for a checkpoint that matches a LIKE pattern. 0.11.0 fails or stalls once it reads a member's name there."""

    async def run():
        with suppress(CheckpointError):
            async with running(url, dsn, **options):
                await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
        while not is_stored(dsn, checkpoint):  # noqa: ASYNC110 - only the table shows it
            await trio.sleep(0.2)
        nursery.cancel_scope.cancel()


def is_stored(dsn, pattern):
    with suppress(psycopg.errors.UndefinedTable), psycopg.connect(dsn) as db:
        return db.execute("SELECT 1 FROM trio_extreme_checkpoints WHERE checkpoint LIKE %s", [pattern]).rowcount > 0
    return False


async def listen_in_schema_of_version(url, dsn):
    await listen(url, dsn, schema=ReadModelVersion(Names.TOTALS, "1").schema)


async def create_projection(url):
    async with open_admin(url) as admin:
        # 0.11.0 creates it under the member's name, and then looks for it under the value.
        with suppress(ProjectionNotFound):
            await admin.create_projection(Names.TOTALS, QUERY)


async def ensure_projection(url):
    async with open_admin(url) as admin:
        await admin.ensure_projection(Names.TOTALS, QUERY, watch=0)


if __name__ == "__main__":
    members = {str(member): member for member in Names}
    arguments = {key: members.get(value, value) for key, value in json.loads(sys.argv[2]).items()}
    trio.run(partial(globals()[sys.argv[1]], **arguments))
