"""A user's program with commands: it is type-checked, and never run. Each ignored error must be there."""

from dataclasses import dataclass
from typing import assert_type

from trio_extreme import (
    Aggregates,
    Connection,
    Decision,
    Event,
    EventTypes,
    Handlers,
    Listener,
    MemoryCheckpoints,
    TypedEvent,
)
from trio_extreme.telemetry import instrument
from trio_extreme.testing import recorded


@dataclass
class Deposited:
    amount: int


@dataclass
class Withdrawn:
    amount: int


@dataclass
class Account:
    balance: int = 0


def evolve(account: Account, event: Deposited | Withdrawn) -> Account:
    return Account(account.balance + (event.amount if isinstance(event, Deposited) else -event.amount))


def forgets_a_type(account: Account, event: Deposited) -> Account:
    return Account(account.balance + event.amount)


def withdraw(account: Account) -> list[Withdrawn]:
    return [Withdrawn(account.balance)]


async def deposit(account: Account) -> list[Deposited]:
    return [Deposited(account.balance)]


def returns_no_events(account: Account) -> list[Account]:
    return [account]


async def decide(conn: Connection, listener: Listener, event: Event) -> None:
    types: EventTypes[Deposited | Withdrawn] = EventTypes(Deposited)
    types.add(Withdrawn, name="withdrawn", older={"PaidOut": None})
    assert_type(types.decode(event), Deposited | Withdrawn | None)
    accounts = Aggregates(conn, types, initial=Account, evolve=evolve)
    assert_type(await accounts.load("a"), tuple[Account, int])
    assert_type(await accounts.decide("a", withdraw), Decision[Account, Deposited | Withdrawn])
    await listener.reached(await accounts.decide("a", deposit))

    types.add(Account)  # type: ignore[arg-type]
    Aggregates(conn, types, initial=Account, evolve=forgets_a_type)  # type: ignore[arg-type]
    await accounts.decide("a", returns_no_events)  # type: ignore[arg-type]


def transfer(source: Account, target: Account) -> tuple[list[Withdrawn], list[Deposited]]:
    return [Withdrawn(source.balance)], [Deposited(target.balance)]


def takes_another_state(source: int, target: Account) -> tuple[list[Withdrawn], list[Deposited]]:
    return [Withdrawn(source)], [Deposited(target.balance)]


async def work_flow(conn: Connection, accounts: Aggregates[Account, Deposited | Withdrawn], event: Event) -> None:
    source, _ = await accounts.decide_with("a", [(accounts, "b")], transfer, cause=event, purpose="transfer")
    assert_type(source, Decision[Account, Deposited | Withdrawn])
    totals: Aggregates[int, Deposited] = Aggregates(conn, EventTypes(Deposited), initial=int, evolve=lambda n, _: n + 1)
    total, account = await totals.decide_with("t", [(accounts, "a")], lambda _, account: ([], withdraw(account)))
    assert_type((total.state, account.state), tuple[int, Account])
    of_union: EventTypes[Deposited | Withdrawn] = EventTypes(Deposited | Withdrawn)
    assert_type(of_union.decode(event), Deposited | Withdrawn | None)
    # With the annotation, mypy must still reject an `evolve` that lacks a member of the union.
    Aggregates(conn, of_union, initial=Account, evolve=forgets_a_type)  # type: ignore[arg-type]
    assert_type(recorded("Deposited", Deposited(total.state)), TypedEvent[Deposited])
    await accounts.decide_with("a", [(accounts, "b")], takes_another_state)  # type: ignore[arg-type]
    traced = instrument(conn)
    Listener(traced, "a", traced.traced(Handlers()), checkpoints=MemoryCheckpoints(), batch=100)
