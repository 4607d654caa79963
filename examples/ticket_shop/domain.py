"""The events and the decisions. The state of each stream is the last event that changed it, or None."""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any


class Refused(Exception):
    """A rule forbids the command."""


@dataclass
class Order:
    """The fields of each event of a seat."""

    seat: str
    order: str


@dataclass
class Reserved(Order):
    """The seat is held for the order until this time."""

    until: float


class Confirmed(Order):
    """The order is paid, and has the seat for good."""


class Expired(Order):
    """The seat is free again."""


class TooLate(Order):
    """The order was paid after it had lost the seat."""


def evolve(state: Any, event: Any) -> Any:
    """Keep the last event that changed the state."""
    return state if isinstance(event, TooLate) else event


def reserve(new: Reserved, seat: Order | None) -> list[Order]:
    """Hold a seat that is free."""
    if isinstance(seat, Reserved | Confirmed):
        raise Refused("the seat is taken")
    return [new]


def confirm(paid: Reserved, seat: Order | None) -> list[Order]:
    """Give the seat to an order that still holds it."""
    return [(Confirmed if seat == paid else TooLate)(paid.seat, paid.order)]


def expires_at(seat: Order | None) -> datetime | None:
    """Return the end of the seat's reservation."""
    return datetime.fromtimestamp(seat.until, UTC) if isinstance(seat, Reserved) else None


def expire(seat: Any, _now: datetime) -> list[Order]:
    """Free the seat."""
    return [Expired(seat.seat, seat.order)]


@dataclass
class Registered:
    """A customer has this address."""

    customer: str
    encrypted_email: str
    address_stream: str


@dataclass
class KeyMade:
    """The key of a customer's personal data."""

    key: str


@dataclass
class Erased:
    """The customer has left."""

    customer: str
    address_stream: str


def claim(new: Registered, key: KeyMade, customer: object, address: object, _: object) -> list[list[object]]:
    """Register a customer whose name and address are free."""
    if customer is not None or isinstance(address, Registered):
        raise Refused("the name or the address is taken")
    return [[new], [new], [key]]


def erase(customer: object) -> list[Erased]:
    """Let a customer leave."""
    return [Erased(customer.customer, customer.address_stream)] if isinstance(customer, Registered) else []


EVENTS: list[type[Any]] = [Reserved, Confirmed, Expired, TooLate, Registered, KeyMade, Erased]
