"""A user's program with snapshots: it is type-checked, and never run. Each ignored error must be there."""

from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import assert_type

from trio_extreme import (
    ALL,
    Aggregates,
    Connection,
    EventTypes,
    Handlers,
    Listener,
    MemoryCheckpoints,
    Snapshots,
    aio,
    blocking,
)


@dataclass
class Deposited:
    amount: Decimal


@dataclass
class Account:
    balance: Decimal = Decimal(0)


def evolve(account: Account, event: Deposited) -> Account:
    return Account(account.balance + event.amount)


def deposit(account: Account) -> list[Deposited]:
    return [Deposited(account.balance)]


TYPES: EventTypes[Deposited] = EventTypes(Deposited)
SNAPSHOTS = Snapshots("balance", Account, version=3, every=1000)


async def on_trio(conn: Connection) -> None:
    accounts = Aggregates(conn, TYPES, initial=Account, evolve=evolve, snapshots=SNAPSHOTS)
    assert_type((await accounts.decide("a", deposit, id="request-1")).state, Account)
    Aggregates(conn, TYPES, initial=Account, evolve=evolve, snapshots=1000)  # type: ignore[arg-type]


async def with_read_models(conn: Connection, daily: Handlers, totals: Handlers, since: datetime) -> None:
    start = await conn.place_at(ALL, since)
    listener = Listener(conn, ALL, Handlers.all(daily, totals), checkpoints=MemoryCheckpoints(), start=start)
    accounts = Aggregates(conn, TYPES, initial=Account, evolve=evolve, snapshots=SNAPSHOTS)
    await listener.reached(await accounts.decide("a", deposit))


async def on_asyncio(conn: aio.Connection) -> None:
    accounts = aio.Aggregates(conn, TYPES, initial=Account, evolve=evolve, snapshots=SNAPSHOTS)
    assert_type(await accounts.load("a"), tuple[Account, int])


def on_threads(conn: blocking.Connection) -> None:
    accounts = blocking.Aggregates(conn, TYPES, initial=Account, evolve=evolve, snapshots=SNAPSHOTS)
    assert_type(accounts.decide("a", deposit).state, Account)


def declare_other_states() -> None:
    Snapshots("account", Account | None, version=1, every=1000)
    Snapshots("totals", dict[int, Decimal], version=1, every=1000)
    Snapshots("balance", Account, every=1000)  # type: ignore[call-arg]
    Snapshots("balance", Account, version="3", every=1000)  # type: ignore[arg-type]
