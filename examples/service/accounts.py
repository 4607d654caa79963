"""The events of an account, and the rule that decides whether one may be added."""

from dataclasses import dataclass
from decimal import Decimal

from trio_extreme import EventTypes

PREFIX = "account-"


@dataclass(frozen=True)
class Deposited:
    """Money was paid in."""

    amount: Decimal


@dataclass(frozen=True)
class Withdrawn:
    """Money was paid out."""

    amount: Decimal


class Overdrawn(Exception):
    """The account does not have enough money."""


TYPES: EventTypes[Deposited | Withdrawn] = EventTypes(Deposited, Withdrawn)


def evolve(balance: Decimal, event: Deposited | Withdrawn) -> Decimal:
    """Return the balance after an event."""
    return balance + event.amount if isinstance(event, Deposited) else balance - event.amount


def book(change: Deposited | Withdrawn, balance: Decimal) -> list[Deposited | Withdrawn]:
    """Accept a change unless it overdraws the account."""
    if evolve(balance, change) < 0:
        raise Overdrawn(f"the account has only {balance}")
    return [change]
