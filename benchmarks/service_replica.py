"""One replica of the service in `benchmarks.service`: read models on one store, and commands that wait for them.

It prints a line when all listeners have started. Then it answers each line of its input, `idle SECONDS` or
`load SECONDS`, with a line of JSON.
"""

from __future__ import annotations

import json
import os
import sys
import time
from dataclasses import dataclass
from itertools import count
from random import Random

import trio

from trio_extreme import (
    ALL,
    Connection,
    Event,
    Filter,
    Handlers,
    Listener,
    NewEvent,
    PostgresCheckpoints,
    PostgresTransaction,
    open_connection,
)

POOL_SIZE, PARTITIONS = 8, 16
TYPES = ("Placed", "Paid", "Shipped", "Returned")

_SETUP = """
    CREATE TABLE IF NOT EXISTS handled (turn BIGSERIAL, model INTEGER, stream TEXT, number INTEGER);
    CREATE INDEX IF NOT EXISTS by_model ON handled (model)
"""
_INSERT = "INSERT INTO handled (model, stream, number) VALUES (%s, %s, %s)"


def type_of(model: int) -> str:
    """Return the only event type that a read model gets. So most commands end with an event that it ignores."""
    return TYPES[model // 2 % len(TYPES)]


def read_model(conn: Connection, store: PostgresCheckpoints, model: int) -> Listener:
    """Return the listener of a read model. Every second one has partitions."""
    handlers = Handlers()

    @handlers.otherwise
    async def insert(event: Event, db: PostgresTransaction) -> None:
        await db.execute(_INSERT, [model, event.stream, event.number])

    wanted, partitions = Filter.by_type(type_of(model)), PARTITIONS if model % 2 else None
    return Listener(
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
    conn: Connection
    listeners: list[Listener]
    until: float

    async def send_commands(self, user: int, seconds: list[float]) -> None:
        """Append one event after another, and note how long each takes to reach a random read model."""
        random = Random(user)  # noqa: S311 - no secret
        await trio.sleep(random.random())
        for turn in count():
            if trio.current_time() >= self.until:
                return
            began = time.perf_counter()
            event = NewEvent.json(random.choice(TYPES), {"user": user})
            written = await self.conn.append(f"order-{os.getpid()}.{user}.{turn // 10}", event)
            await random.choice(self.listeners).reached(written)
            seconds.append(time.perf_counter() - began)


async def _main(url: str, dsn: str, models: str, commands: str) -> None:
    store = PostgresCheckpoints(dsn, setup=_SETUP, pool_size=POOL_SIZE)
    async with open_connection(url) as conn, trio.open_nursery() as nursery:
        listeners = [read_model(conn, store, model) for model in range(int(models))]
        for listener in listeners:
            await nursery.start(listener.run)
        print("started", flush=True)
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            task, duration = line.split()
            began, seconds = time.process_time(), list[float]()
            load = _Load(conn, listeners, trio.current_time() + float(duration))
            async with trio.open_nursery() as users:
                for user in range(int(commands) if task == "load" else 0):
                    users.start_soon(load.send_commands, user, seconds)
                await trio.sleep_until(load.until)
            print(json.dumps({"processor": time.process_time() - began, "seconds": seconds}), flush=True)
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    url, dsn, models, commands = sys.argv[1:]
    trio.run(_main, url, dsn, models, commands)
