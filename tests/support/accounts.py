"""An account, for the tests of commands. Its state is mutable, and `evolve` changes it in place."""

from dataclasses import dataclass, field
from uuid import UUID

import pytest

from tests.support.server import unique
from trio_extreme import Aggregates, EventTypes
from trio_extreme.testing import recorded

ID = UUID(int=1)


@dataclass
class Deposited:
    amount: int


@dataclass
class Withdrawn:
    amount: int


@dataclass
class Account:
    changes: list[int] = field(default_factory=list)

    @property
    def balance(self):
        return sum(self.changes)


class Overdrawn(Exception):
    pass


TYPES = EventTypes(Deposited, Withdrawn, ignore=["Noted"])


def evolve(account, event):
    account.changes.append(event.amount if isinstance(event, Deposited) else -event.amount)
    return account


def deposit(*amounts):
    return lambda _: [Deposited(amount) for amount in amounts]


def withdraw(amount):
    def decide(account):
        if amount > account.balance:
            raise Overdrawn
        return [Withdrawn(amount)]

    return decide


def accounts_on(conn, **options):
    return Aggregates(conn, TYPES, **{"initial": Account, "evolve": evolve} | options)


async def changes_in(conn, stream="a"):
    """Return the amounts that are stored, without the code under test."""
    signs = {"Deposited": 1, "Withdrawn": -1}
    events = conn.read_stream(unique(stream), missing_ok=True)
    return [signs[event.type] * event.json()["amount"] async for event in events]


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.name == "trio_extreme.commands"]


def cause(metadata=b"", **options):
    return recorded("Ordered", {}, **{"stream": "order-1", "id": ID, "metadata": metadata} | options)


def never(*_):
    pytest.fail("the function was called")
