"""One asyncio replica of the service in `benchmarks.service`: read models, and commands that wait for them.

It prints a line when all listeners have started. Then it answers each line of its input, `idle SECONDS` or
`load SECONDS`, with a line of JSON.
"""

import asyncio
import json
import os
import sys
import time
from dataclasses import dataclass
from itertools import count
from random import Random

from trio_extreme import ALL, Event, Filter, Handlers, NewEvent, PostgresCheckpoints, aio

POOL_SIZE, PARTITIONS = 8, 16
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


@dataclass
class _Load:
    conn: aio.Connection
    listeners: list[aio.Listener]
    until: float

    async def send_commands(self, user: int, seconds: list[float]) -> None:
        """Append one event after another, and note how long each takes to reach a random read model."""
        random = Random(user)  # noqa: S311 - no secret
        await asyncio.sleep(random.random())
        for turn in count():
            if time.monotonic() >= self.until:
                return
            began = time.perf_counter()
            event = NewEvent.json(random.choice(TYPES), {"user": user})
            written = await self.conn.append(f"order-{os.getpid()}.{user}.{turn // 10}", event)
            await random.choice(self.listeners).reached(written)
            seconds.append(time.perf_counter() - began)


async def _main(url: str, dsn: str, models: str, commands: str) -> None:
    store = PostgresCheckpoints(dsn, setup=SETUP, pool_size=POOL_SIZE)
    async with aio.open_connection(url) as conn:
        listeners = [read_model(conn, store, model) for model in range(int(models))]
        async with aio.run_listeners(*listeners):
            print("started", flush=True)
            while line := await asyncio.to_thread(sys.stdin.readline):
                task, duration = line.split()
                began = time.process_time()
                seconds: list[float] = []
                load = _Load(conn, listeners, time.monotonic() + float(duration))
                async with asyncio.TaskGroup() as users:
                    for user in range(int(commands) if task == "load" else 0):
                        users.create_task(load.send_commands(user, seconds))
                    await asyncio.sleep(float(duration))
                print(json.dumps({"processor": time.process_time() - began, "seconds": seconds}), flush=True)


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
