"""A user's read models on one listener, with each API: they are type-checked, with strict settings, and never run.

Each `type: ignore` is a mistake that must be found: strict settings report an ignore that is not needed.
"""

from dataclasses import dataclass
from typing import assert_type

from trio_extreme import (
    ALL,
    Connection,
    Handlers,
    Listener,
    PostgresCheckpoints,
    PostgresTransaction,
    TypedEvent,
    aio,
    blocking,
)
from trio_extreme.telemetry import instrument

COUNT = "INSERT INTO sales VALUES (%s)"


@dataclass
class Sold:
    item: str


async def with_trio(conn: Connection, store: PostgresCheckpoints, faults: Handlers) -> None:
    daily = Handlers()

    @daily.on(Sold)
    async def count(event: TypedEvent[Sold], db: PostgresTransaction) -> None:
        db.defer(COUNT, [event.body.item])

    models = assert_type(Handlers.all(daily, faults), Handlers)
    listener = Listener(conn, ALL, instrument(conn).traced(models), checkpoints=store, batch=500)
    await listener.patch(daily, atomic=True)
    Handlers.all(daily, count)  # type: ignore[arg-type]


async def with_asyncio(conn: aio.Connection, store: PostgresCheckpoints, faults: aio.Handlers) -> None:
    daily = aio.Handlers()

    @daily.on(Sold)
    async def count(event: TypedEvent[Sold], db: aio.PostgresTransaction) -> None:
        db.defer(COUNT, [event.body.item])

    models = assert_type(aio.Handlers.all(daily, faults), aio.Handlers)
    listener = aio.Listener(conn, ALL, instrument(conn).traced(models), checkpoints=store, batch=500)
    await listener.patch(daily, atomic=True)
    aio.Handlers.all([daily, faults])  # type: ignore[arg-type]


def with_threads(conn: blocking.Connection, store: PostgresCheckpoints, faults: blocking.Handlers) -> None:
    daily = blocking.Handlers()

    @daily.on(Sold)
    def count(event: TypedEvent[Sold], db: blocking.PostgresTransaction) -> None:
        db.defer(COUNT, [event.body.item])

    models = assert_type(blocking.Handlers.all(daily, faults), blocking.Handlers)
    listener = blocking.Listener(conn, ALL, instrument(conn).traced(models), checkpoints=store, batch=500)
    listener.patch(daily, atomic=True)
    blocking.Handlers.all(daily, Handlers())  # type: ignore[arg-type]
