"""Gives each e-mail address to one customer, and makes it unreadable when they leave."""

import hmac
import os
from contextlib import suppress
from functools import partial

from cryptography.fernet import Fernet

from trio_extreme import ANY, StreamDeleted, TypedEvent, aio

from . import domain
from .orders import conn, steps, types

SECRET = os.environ["SHOP_SECRET"].encode()

# For customers, addresses and encryption keys. Do not add a cache here: it would keep deleted keys in memory.
people = aio.Aggregates(conn, types, initial=lambda: None, evolve=domain.evolve)


async def register(name: str, email: str, request: str) -> None:
    """Add a customer, unless another one has the address."""
    address, key = f"address-{hmac.digest(SECRET, email.casefold().encode(), 'sha256').hex()}", Fernet.generate_key()
    new = domain.Registered(name, Fernet(key).encrypt(email.encode()).decode(), address)
    others = [(people, address), (people, f"key-{name}")]
    claim = partial(domain.claim, new, domain.KeyMade(key.decode()))
    await people.decide_with(f"customer-{name}", others, claim, id=f"{name}/{address}/{request}")


async def email_of(name: str) -> str | None:
    """Return the address of a customer, or None for one who is unknown or erased."""
    with suppress(StreamDeleted):
        (customer, _), (key, _) = await people.load(f"customer-{name}"), await people.load(f"key-{name}")
        if isinstance(customer, domain.Registered):
            return Fernet(key.key).decrypt(customer.encrypted_email).decode()
    return None


@steps.on(domain.Erased)
async def forget(event: TypedEvent[domain.Erased]) -> None:
    """Free the customer's address, and make their data unreadable."""
    await people.decide(event.body.address_stream, lambda _: [event.body], cause=event, purpose="free")
    with suppress(StreamDeleted):
        await conn.delete_stream(f"key-{event.body.customer}", expected=ANY, hard=True)
