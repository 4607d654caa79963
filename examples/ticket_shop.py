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
from collections.abc import Awaitable, Callable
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

    @property
    def payment(self) -> str:
        """The name of its payment, as a stream and at the bank."""
        return f"payment-{self.seat}/{self.order}"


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
    """The customer has left."""

    customer: str
    address_stream: str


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


def claim(new: Registered, key: KeyMade, customer: object, address: object, _: object) -> list[list[object]]:
    """Register a customer whose name and address are free."""
    if customer is not None or isinstance(address, Registered):
        raise Refused("the name or the address is taken")
    return [[new], [new], [key]]


def erase(customer: object) -> list[Erased]:
    """Let a customer leave."""
    return [Erased(customer.customer, customer.address_stream)] if isinstance(customer, Registered) else []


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
    body = event.body
    answer = Paid if await charge_card(idempotency_key=body.payment) else Declined
    await payments.decide(body.payment, lambda _: [answer(body.seat, body.order)], cause=event, purpose="charge")


@workflow.on(Paid)
async def confirm_seat(event: TypedEvent[Paid]) -> None:
    """Confirm the seat, or store that it is too late for that."""
    await seats.decide(f"seat-{event.body.seat}", partial(confirm, event.body), cause=event, purpose="confirm")


@workflow.on(TooLate)
async def refund(event: TypedEvent[TooLate]) -> None:
    """Give the money back."""
    await refund_card(idempotency_key=event.body.payment)


# --- deadlines

SETUP = "CREATE TABLE IF NOT EXISTS orders (seat TEXT, id TEXT, status TEXT, until REAL, PRIMARY KEY (seat, id))"
orders = Handlers(types)


@orders.on(Reserved, Confirmed, Expired, TooLate)
async def note_order(event: TypedEvent[Order], db: aio.SqliteTransaction) -> None:
    """Keep the status of each order, and its deadline while it has one."""
    row = [event.body.seat, event.body.order, event.type, getattr(event.body, "until", None)]
    await db.execute("REPLACE INTO orders VALUES (?, ?, ?, ?)", row)


def query(sql: str, *parameters: object) -> list[Any]:
    """Return rows of the read model."""
    with closing(sqlite3.connect("shop.db")) as db:
        return db.execute(sql, parameters).fetchall()


async def expire_holds() -> None:
    """Send a command for each deadline that has passed, until the table shows its effect."""
    while True:
        for seat, order in await asyncio.to_thread(query, "SELECT seat, id FROM orders WHERE until < ?", time.time()):
            try:
                await seats.decide(f"seat-{seat}", partial(expire, order))
            except TrioExtremeError:
                logger.exception("order %s has not expired yet", order)
        await asyncio.sleep(1)


# --- customers

SECRET = os.environ.get("SHOP_SECRET", "only for this example").encode()


async def register(name: str, email: str, request: str) -> None:
    """Add a customer, unless another one has the address."""
    address, key = f"address-{hmac.digest(SECRET, email.casefold().encode(), 'sha256').hex()}", Fernet.generate_key()
    new = Registered(name, Fernet(key).encrypt(email.encode()).decode(), address)
    others, decide = [(addresses, address), (keys, f"key-{name}")], partial(claim, new, KeyMade(key.decode()))
    await customers.decide_with(f"customer-{name}", others, decide, id=f"{name}/{address}/{request}")


async def email_of(name: str) -> str | None:
    """Return the address of a customer, or None for one who is unknown or erased."""
    with suppress(StreamDeleted):
        (customer, _), (key, _) = await customers.load(f"customer-{name}"), await keys.load(f"key-{name}")
        if isinstance(customer, Registered):
            return Fernet(key.key).decrypt(customer.encrypted_email).decode()
    return None


@workflow.on(Erased)
async def forget(event: TypedEvent[Erased]) -> None:
    """Free the customer's address, and make their data unreadable."""
    await addresses.decide(event.body.address_stream, lambda _: [event.body], cause=event, purpose="free")
    with suppress(StreamDeleted):
        await conn.delete_stream(f"key-{event.body.customer}", expected=ANY, hard=True)


# --- running it

wanted = Filter.by_stream("seat-", "payment-", "customer-")
listen = partial(aio.Listener, conn, ALL, filter=wanted, on_error=Retry(8, backoff=1))
table = listen(orders, name="orders", checkpoints=SqliteCheckpoints("shop.db", setup=SETUP))
steps = listen(workflow, name="steps", checkpoints=FileCheckpoints("shop.json"), concurrency=8, key=lambda e: e.stream)


async def run(serve: Callable[[], Awaitable[object]]) -> None:
    """Run the listeners and the loop beside `serve`, until that returns or one of them fails."""
    async with conn, asyncio.TaskGroup() as tasks:
        running = [tasks.create_task(steps.run()), tasks.create_task(table.run())]
        await table.reached(await conn.head())
        running.append(tasks.create_task(expire_holds()))
        await serve()
        for task in running:
            task.cancel()


# --- a day in the shop


async def buy(seat: str, order: str, seconds: float) -> str:
    """Reserve a seat, and return how that ends."""
    await seats.decide(f"seat-{seat}", partial(reserve, Reserved(seat, order, time.time() + seconds)), id=order)
    while isinstance(state := (await seats.load(f"seat-{seat}"))[0], Reserved):  # noqa: ASYNC110 - as a browser polls
        await asyncio.sleep(0.1)
    return type(state).__name__


async def serve_a_day() -> None:
    """Two customers want one address. Ana buys a seat, and a second one with a card that is declined."""
    for name, email in ("ana", "ana@example.org"), ("eve", "Ana@example.org"):
        try:
            await register(name, email, request=f"register-{name}")
        except Refused as refusal:
            print(f"{name}: {refusal}")
    user.set("ana")
    print("ana:", await email_of("ana"), await buy("1", "order-1", 600), flush=True)
    print("ana's second card:", await buy("2", "order-2-declined", 0.5))


if __name__ == "__main__":
    asyncio.run(run(serve_a_day))
