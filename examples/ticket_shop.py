"""A ticket shop on asyncio, which docs/workflows.md explains: `python examples/ticket_shop.py`.

It needs the extra `pydantic`, the package `cryptography`, and TRIO_EXTREME_URL with a server from 26.0.3, such as
`trio-extreme serve --as 26.1`. It keeps two files in the current folder. Kill it at any moment, and start it again.
"""

import asyncio
import hmac
import logging
import os
import sqlite3
import time
from contextlib import closing, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any

from cryptography.fernet import Fernet

from trio_extreme import (
    ALL,
    ANY,
    EventTypes,
    FileCheckpoints,
    Filter,
    Handlers,
    Retry,
    SqliteCheckpoints,
    StreamDeleted,
    TrioExtremeError,
    TypedEvent,
    aio,
)

logger = logging.getLogger("shop")

# --- the domain


@dataclass
class Order:
    """The fields of each event of a seat or a payment."""

    seat: str
    order: str


@dataclass
class Reserved(Order):
    """The seat is held for the order until this time."""

    until: float


class Confirmed(Order):
    """The order has the seat for good."""


class Expired(Order):
    """The seat is free again."""


class TooLate(Order):
    """The order was paid after it had lost the seat."""


class Paid(Order):
    """The bank has taken the money."""


class Declined(Order):
    """The bank has refused."""


@dataclass
class Registered:
    """A customer has this address."""

    customer: str
    encrypted_email: str
    address_stream: str


@dataclass
class Erased:
    """The customer has left, and the address is free."""

    customer: str


@dataclass
class KeyMade:
    """The key of a customer's personal data."""

    key: str


class Refused(Exception):
    """A rule forbids the command."""


def latest(state: Any, event: Any) -> Any:
    """Evolve a state that is the last event that changed it."""
    return state if isinstance(event, TooLate) else event


def reserve(reserved: Reserved, seat: Order | None) -> list[Order]:
    """Hold a seat that is free."""
    if isinstance(seat, Reserved | Confirmed):
        raise Refused("the seat is taken")
    return [reserved]


def confirm(paid: Paid, seat: Order | None) -> list[Order]:
    """Give the seat to an order that still holds it."""
    is_held = isinstance(seat, Reserved) and seat.order == paid.order
    return [(Confirmed if is_held else TooLate)(paid.seat, paid.order)]


def expire(order: str, seat: Order | None) -> list[Order]:
    """Free the seat if the order still holds it."""
    return [Expired(seat.seat, order)] if isinstance(seat, Reserved) and seat.order == order else []


# --- the outside service


async def charge_card(idempotency_key: str) -> bool:
    """Stand in for a bank, which gives the same answer to the same key, and charges once."""
    await asyncio.sleep(0.1)
    return "declined" not in idempotency_key


async def refund_card(idempotency_key: str) -> None:
    """Stand in for the refund of that charge."""
    await asyncio.sleep(0.1)
    logger.info("refunded %s", idempotency_key)


# --- commands

conn = aio.open_connection(os.environ["TRIO_EXTREME_URL"])
types: EventTypes[Any] = EventTypes(Reserved, Confirmed, Expired, TooLate, Paid, Declined, Registered, Erased, KeyMade)
user: ContextVar[str] = ContextVar("user", default="system")
kind = partial(aio.Aggregates, conn, types, initial=lambda: None, evolve=latest, metadata=lambda: {"user": user.get()})
seats, payments, customers, addresses, keys = kind(), kind(), kind(cache_size=10_000), kind(), kind()

workflow = Handlers(types)


@workflow.on(Reserved)
async def charge(event: TypedEvent[Reserved]) -> None:
    """Ask the bank, and store its answer."""
    seat, order = event.body.seat, event.body.order
    answer = Paid if await charge_card(idempotency_key=order) else Declined
    await payments.decide(f"payment-{order}", lambda _: [answer(seat, order)], cause=event, purpose="charge")


@workflow.on(Paid)
async def confirm_seat(event: TypedEvent[Paid]) -> None:
    """Confirm the seat, or store that it is too late for that."""
    await seats.decide(f"seat-{event.body.seat}", partial(confirm, event.body), cause=event, purpose="confirm")


@workflow.on(TooLate)
async def refund(event: TypedEvent[TooLate]) -> None:
    """Give the money back."""
    await refund_card(idempotency_key=event.body.order)


# --- deadlines

SETUP = "CREATE TABLE IF NOT EXISTS holds (id TEXT PRIMARY KEY, seat TEXT, until REAL)"
holds = Handlers(types)


@holds.on(Reserved)
async def add_hold(event: TypedEvent[Reserved], db: aio.SqliteTransaction) -> None:
    """Note the deadline."""
    await db.execute("INSERT INTO holds VALUES (?, ?, ?)", [event.body.order, event.body.seat, event.body.until])


@holds.on(Confirmed, Expired)
async def drop_hold(event: TypedEvent[Order], db: aio.SqliteTransaction) -> None:
    """Forget the deadline."""
    await db.execute("DELETE FROM holds WHERE id = ?", [event.body.order])


def overdue() -> list[tuple[str, str]]:
    """Return the orders whose time is up, with their seats."""
    with closing(sqlite3.connect("shop.db")) as db:
        return db.execute("SELECT id, seat FROM holds WHERE until < ?", [time.time()]).fetchall()


async def expire_holds() -> None:
    """Send a command for each deadline that has passed, until the table shows its effect."""
    while True:
        for order, seat in await asyncio.to_thread(overdue):
            try:
                await seats.decide(f"seat-{seat}", partial(expire, order))
            except TrioExtremeError:
                logger.exception("order %s has not expired yet", order)
        await asyncio.sleep(1)


async def run() -> None:
    """Run the listeners and the loop until it is cancelled or one of them fails."""
    wanted, done = Filter.by_stream("seat-", "payment-", "customer-"), FileCheckpoints("shop.json")
    listen = partial(aio.Listener, conn, ALL, filter=wanted, on_error=Retry(8, backoff=1))
    table = listen(holds, name="holds", checkpoints=SqliteCheckpoints("shop.db", setup=SETUP))
    steps = listen(workflow, name="steps", checkpoints=done, concurrency=8, key=lambda event: event.stream)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(steps.run())
        tasks.create_task(table.run())
        await table.reached(await conn.head())
        await expire_holds()


# --- customers

SECRET = os.environ.get("SHOP_SECRET", "only for this example").encode()


async def register(name: str, email: str, request: str) -> None:
    """Add a customer, unless another one has the address."""
    address_stream = f"address-{hmac.new(SECRET, email.casefold().encode(), 'sha256').hexdigest()}"
    key = Fernet.generate_key()
    registered = Registered(name, Fernet(key).encrypt(email.encode()).decode(), address_stream)

    def claim(customer: object, address: object, _: object) -> list[list[object]]:
        if customer is not None or isinstance(address, Registered):
            raise Refused("the name or the address is taken")
        return [[registered], [registered], [KeyMade(key.decode())]]

    others = [(addresses, address_stream), (keys, f"key-{name}")]
    result, *_ = await customers.decide_with(f"customer-{name}", others, claim, id=f"{name}/{request}")
    if result.events[0].address_stream != address_stream:
        raise Refused("the request's id was used for another address")


async def email_of(name: str) -> str | None:
    """Return the address of a customer, or None for one who is unknown or erased."""
    with suppress(StreamDeleted):
        (customer, _), (key, _) = await customers.load(f"customer-{name}"), await keys.load(f"key-{name}")
        if isinstance(customer, Registered):
            return Fernet(key.key).decrypt(customer.encrypted_email).decode()
    return None


async def erase(name: str) -> None:
    """Free a customer's address. The workflow deletes the key."""
    customer, _ = await customers.load(f"customer-{name}")
    if isinstance(customer, Registered):
        others, erased = [(addresses, customer.address_stream)], [Erased(name)]
        await customers.decide_with(f"customer-{name}", others, lambda *_: [erased, erased], id=f"erase-{name}")


@workflow.on(Erased)
async def delete_key(event: TypedEvent[Erased]) -> None:
    """Make the customer's data unreadable."""
    with suppress(StreamDeleted):
        await conn.delete_stream(f"key-{event.body.customer}", expected=ANY, hard=True)


# --- a day in the shop


async def buy(seat: str, order: str, seconds: float) -> str:
    """Reserve a seat, and return how that ends."""
    await seats.decide(f"seat-{seat}", partial(reserve, Reserved(seat, order, time.time() + seconds)), id=order)
    while isinstance(state := (await seats.load(f"seat-{seat}"))[0], Reserved):  # noqa: ASYNC110 - as a browser polls
        await asyncio.sleep(0.1)
    return type(state).__name__


async def main() -> None:
    """Two customers want one address. Ana buys a seat, and a second one with a card that is declined."""
    async with conn, asyncio.TaskGroup() as tasks:
        running = tasks.create_task(run())
        for name, email in ("ana", "ana@example.org"), ("eve", "Ana@example.org"):
            try:
                await register(name, email, request=f"register-{name}")
            except Refused as refusal:
                print(f"{name}: {refusal}")
        user.set("ana")
        print("ana:", await email_of("ana"), await buy("1", "order-1", 600), flush=True)
        print("ana's second card:", await buy("2", "order-2-declined", 0.5))
        running.cancel()


if __name__ == "__main__":
    asyncio.run(main())
