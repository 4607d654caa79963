"""A user's program under asyncio: it is type-checked, with strict settings, and never run.

Each `type: ignore` is a mistake that must be found: strict settings report an ignore that is not needed.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import assert_type

import trio_extreme
from trio_extreme import (
    Event,
    EventTypes,
    LogEvent,
    MemoryCheckpoints,
    NewEvent,
    PersistentEvent,
    UserDetails,
    WriteResult,
    aio,
    blocking,
)


@dataclass
class Deposited:
    amount: int


def evolve(total: int, event: Deposited) -> int:
    return total + event.amount


class Store(aio.TransactionalCheckpoints[list[str]]):
    async def load(self, name: str) -> str | None:
        return name

    @asynccontextmanager
    async def begin(self, name: str) -> AsyncIterator[list[str]]:
        yield [name]

    async def replace(self, db: list[str], name: str, checkpoint: str) -> str | None:
        db.append(checkpoint)
        return name


async def handle(event: Event, db: aio.SqliteTransaction) -> None:
    assert_type(await db.execute("insert into seen values (?)", [event.number]), int)


def plain(event: Event) -> None:
    assert_type(event.number, int)


async def main(url: str) -> None:
    async with aio.open_connection(url) as conn, aio.open_admin(url) as admin:
        assert_type(conn, aio.Connection)
        assert_type(await conn.append("orders", NewEvent("Placed")), WriteResult)
        assert_type(await admin.users(), list[UserDetails])
        async for page in conn.read_all().pages():
            assert_type(page, Sequence[LogEvent])
        async with conn.subscribe("orders") as events:
            assert_type(await anext(events), Event)
        async with conn.subscribe_persistent("orders", "billing") as group:
            async for event in group:
                await group.ack(assert_type(event, PersistentEvent))
        async with conn.transaction("orders", expected=0) as transaction:
            await transaction.write([NewEvent("Placed")])

        types: EventTypes[Deposited] = EventTypes(Deposited)
        accounts = aio.Aggregates(conn, types, initial=int, evolve=evolve)
        assert_type((await accounts.decide("a", lambda total: [Deposited(total)])).state, int)
        await aio.Listener(conn, "orders", handle, checkpoints=Store()).run()
        await aio.Listener(conn, "orders", aio.Handlers(), checkpoints=MemoryCheckpoints()).run()
    await aio.open_connection(url).close()


async def mistakes(conn: aio.Connection, other: blocking.Connection) -> None:
    conn.ping()  # type: ignore[unused-coroutine]
    await conn.append("orders", "Placed")  # type: ignore[arg-type]
    await conn.delete_stream("orders")  # type: ignore[call-arg]
    iter(conn.read_stream("orders"))  # type: ignore[call-overload]
    aio.Listener(conn, "orders", plain, checkpoints=Store())  # type: ignore[arg-type]
    aio.Listener(other, "orders", handle, checkpoints=Store())  # type: ignore[arg-type]
    trio_extreme.Listener(conn, "orders", handle, checkpoints=Store())  # type: ignore[arg-type]
