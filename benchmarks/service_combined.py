"""The two sides of `python -m benchmarks.service --combined`: all read models behind one subscription.

`combined` is an asyncio replica with `Handlers.all`. `by-hand` is a plain psycopg loop on Trio. Both send the same
commands and insert the same rows. Each prints a line when it has started. It then answers each line of its input, a
number of commands, with the processor seconds that they have taken.
"""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import make_dataclass
from typing import Any

import psycopg
import trio

from benchmarks.service_replica import INSERT, TYPES, type_of
from trio_extreme import (
    ALL,
    Aggregates,
    EventTypes,
    Filter,
    Handlers,
    PostgresCheckpoints,
    TypedEvent,
    aio,
    open_connection,
)

USERS = 100

_CLASSES = {name: make_dataclass(name, [("item", str), ("cents", int)]) for name in TYPES}
_TYPES = EventTypes[Any](*_CLASSES.values())
_COUNTING: dict[str, Any] = {"initial": lambda: 0, "evolve": lambda count, _: count + 1}
_MOVE = "UPDATE by_hand SET position = %s WHERE model = %s"


async def _send_commands(orders: Any, stream: str, left: Iterator[int], wait: Callable[[Any], Awaitable[None]]) -> None:
    """Send commands until none is left. Each waits until the read models have its event."""
    for number in left:
        event = _CLASSES[TYPES[number % len(TYPES)]]("tea", number)
        await wait(await orders.decide(stream, lambda _, event=event: [event]))


def _read_model(model: int) -> Handlers:
    handlers = Handlers(_TYPES)

    @handlers.on(_CLASSES[type_of(model)])
    async def insert(event: TypedEvent[Any], db: aio.PostgresTransaction) -> None:
        db.defer(INSERT, [model, event.stream, event.number])

    return handlers


async def _combined(url: str, dsn: str, models: int) -> None:
    handlers = Handlers.all(*map(_read_model, range(models)))
    async with aio.open_connection(url) as conn:
        wanted = Filter.by_stream("order-combined.")
        store = PostgresCheckpoints(dsn)
        listener = aio.Listener(conn, ALL, handlers, filter=wanted, checkpoints=store, standby=True, batch=500)
        orders = aio.Aggregates(conn, _TYPES, **_COUNTING)
        async with aio.run_listeners(listener):
            print("started", flush=True)
            while line := await asyncio.to_thread(sys.stdin.readline):
                began = time.process_time()
                left = iter(range(int(line)))
                async with asyncio.TaskGroup() as users:
                    for user in range(USERS):
                        stream = f"order-combined.{began}.{user}"
                        users.create_task(_send_commands(orders, stream, left, listener.reached))
                print(time.process_time() - began, flush=True)


class _Loop:
    """Commits one transaction, with its checkpoint, for each list of events and each read model that it concerns."""

    def __init__(self, db: psycopg.Connection, models: int) -> None:
        self._db = db
        self._models = models
        self._position: Any = None
        self._waiting = trio.lowlevel.ParkingLot()
        db.execute("CREATE TABLE by_hand (model INTEGER PRIMARY KEY, position TEXT)")
        db.execute("INSERT INTO by_hand SELECT generate_series(0, %s::integer)", [models - 1])
        db.commit()

    async def follow(self, subscription: Any) -> None:
        cursor = self._db.cursor()
        async for batch in subscription.batches():
            decoded = [(event, _TYPES.decode(event)) for event in batch]
            for model in range(self._models):
                wanted = _CLASSES[type_of(model)]
                if events := [event for event, body in decoded if type(body) is wanted]:
                    cursor.execute(_MOVE, [str(events[-1].position), model])
                    for event in events:
                        cursor.execute(INSERT, [model, event.stream, event.number])
                    self._db.commit()
            self._position = batch[-1].position
            self._waiting.unpark_all()

    async def reached(self, written: Any) -> None:
        while self._position is None or self._position < written.position:
            await self._waiting.park()


async def _by_hand(url: str, db: psycopg.Connection, models: int) -> None:
    loop = _Loop(db, models)
    async with (
        open_connection(url) as conn,
        conn.subscribe_all(filter=Filter.by_stream("order-by-hand.")) as subscription,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(loop.follow, subscription)
        orders = Aggregates(conn, _TYPES, **_COUNTING)
        print("started", flush=True)
        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            began = time.process_time()
            left = iter(range(int(line)))
            async with trio.open_nursery() as users:
                for user in range(USERS):
                    users.start_soon(_send_commands, orders, f"order-by-hand.{began}.{user}", left, loop.reached)
            print(time.process_time() - began, flush=True)
        nursery.cancel_scope.cancel()


def _main(side: str, url: str, dsn: str, models: str) -> None:
    if side == "combined":
        asyncio.run(_combined(url, dsn, int(models)))
    else:
        with psycopg.connect(dsn) as db:
            trio.run(_by_hand, url, db, int(models))


if __name__ == "__main__":
    _main(*sys.argv[1:])
