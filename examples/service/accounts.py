"""The events of an account, and the command that decides whether one may be added."""

from dataclasses import dataclass
from decimal import Decimal
from uuid import UUID

from trio_extreme import Connection, NewEvent, Position, WriteResult, WrongExpectedVersion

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


async def book(conn: Connection, account: str, change: Deposited | Withdrawn, id: UUID) -> WriteResult | Position:
    """Add a change to an account, unless it has one with this id. Return what a listener has to reach to show it."""
    stream = PREFIX + account
    while True:
        history = conn.read_stream(stream, missing_ok=True, require_master=True)
        balance = Decimal(0)
        async for event in history:
            if event.id == id:
                return await conn.head(require_master=True)
            if event.type == "Deposited":
                balance += event.parse(Deposited).amount
            elif event.type == "Withdrawn":
                balance -= event.parse(Withdrawn).amount
        if isinstance(change, Withdrawn) and change.amount > balance:
            raise Overdrawn(f"account {account} has only {balance}")
        try:
            return await conn.append(stream, NewEvent.of(change, id=id), expected=history.last_number)
        except WrongExpectedVersion:
            continue  # Another request, perhaps on another replica, was faster: decide again.
