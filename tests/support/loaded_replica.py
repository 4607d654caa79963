"""An asyncio replica with twenty read models: `python -m tests.support.loaded_replica URL DSN USERS`.

It prints a line when all listeners have started. Each user then appends events and waits for a read model, for ever.
"""

import asyncio
import os
import sys
from itertools import count
from random import Random

from trio_extreme import ALL, Event, Filter, Handlers, NewEvent, PostgresCheckpoints, aio

MODELS, POOL_SIZE, PARTITIONS = 20, 8, 16
TYPES = ("Placed", "Paid", "Shipped", "Returned")

SETUP = """
    CREATE TABLE IF NOT EXISTS handled (turn BIGSERIAL, model INTEGER, stream TEXT, number INTEGER);
    CREATE INDEX IF NOT EXISTS by_model ON handled (model)
"""
INSERT = "INSERT INTO handled (model, stream, number) VALUES (%s, %s, %s)"


def type_of(model: int) -> str:
    """Return the only event type that a read model gets. So most commands end with an event that it ignores."""
    return TYPES[model // 2 % len(TYPES)]


def read_model(conn: aio.Connection, store: PostgresCheckpoints, model: int) -> aio.Listener:
    """Return the listener of a read model. Every second one has partitions."""
    handlers = Handlers()

    @handlers.otherwise
    async def insert(event: Event, db: aio.PostgresTransaction) -> None:
        db.defer(INSERT, [model, event.stream, event.number])

    wanted, partitions = Filter.by_type(type_of(model)), PARTITIONS if model % 2 else None
    return aio.Listener(
        conn,
        ALL,
        handlers,
        filter=wanted,
        checkpoints=store,
        name=f"model-{model}",
        standby=True,
        batch=500,
        partitions=partitions,
    )


async def _send_commands(conn: aio.Connection, listeners: list[aio.Listener], user: int) -> None:
    random = Random(user)
    await asyncio.sleep(random.random())
    for turn in count():
        event = NewEvent.json(random.choice(TYPES), {"user": user})
        written = await conn.append(f"order-{os.getpid()}.{user}.{turn // 10}", event)
        await random.choice(listeners).reached(written)


async def _main(url: str, dsn: str, users: str) -> None:
    store = PostgresCheckpoints(dsn, setup=SETUP, pool_size=POOL_SIZE)
    async with aio.open_connection(url) as conn:
        listeners = [read_model(conn, store, model) for model in range(MODELS)]
        async with aio.run_listeners(*listeners), asyncio.TaskGroup() as tasks:
            print("started", flush=True)
            for user in range(int(users)):
                tasks.create_task(_send_commands(conn, listeners, user))
            # The test holds the other end.
            await asyncio.to_thread(sys.stdin.read)
            os._exit(0)


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
