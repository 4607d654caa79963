"""Only a state that reads back exactly from JSON is stored as a snapshot. The log shows no value of any state."""

import sys
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import AfterValidator, BaseModel, Field, SecretStr

from tests.support.accounts import Deposited, accounts_on, warnings_in
from tests.support.snapshots import SECRET, run_commands, stored_in
from trio_extreme import Aggregates, EventTypes, InvalidArgument, Snapshots

pytestmark = pytest.mark.parametrize("version", ["4.1.1"])


@dataclass(frozen=True)
class Money:
    cents: int


@dataclass(frozen=True, slots=True)
class Basket:
    items: list[str]


@dataclass(frozen=True, eq=False)
class Token:
    text: str


@dataclass(unsafe_hash=True)
class Person:
    name: str


@dataclass
class Employee(Person):
    salary: int


@dataclass
class Noted:
    note: Any = field(compare=False)


class Status(Enum):
    OPEN = "open"


class Point(NamedTuple):
    x: int
    y: int


class Model(BaseModel):
    balance: int = 0
    owner: str = Field(default="", alias="Owner")
    tags: list[str] = []
    _private: str = ""


def model_with(change):
    model = Model()
    change(model)
    return model


EXACT = {
    "a model with defaults": (Model, Model(balance=1, Owner=SECRET)),
    "a frozen value twice": (list[Money], [Money(0)] * 2),
    "a frozendict twice": (list[frozendict[str, Decimal]], [frozendict(b=Decimal("1.10"), a=Decimal(2))] * 2),
    "a named tuple twice": (list[Point], [Point(1, 2)] * 2),
    "int keys and decimals": (dict[int, Decimal], {2: Decimal("1.10"), 1: Decimal("1E+3")}),
    "a tuple with a set": (tuple[set[str], frozenset[int]], ({"a", "b", "c"}, frozenset({8, 0, 16}))),
    "None": (Money | None, None),
    "a union": (list[Money | Person], [Person("a"), Money(1)]),
    "an enum": (Status, Status.OPEN),
    "floats": (list[float], [0.1, -0.0, 1e300]),
    "a large integer": (int, 2**100),
    "ids and dates": (tuple[UUID, date, timedelta, bytes], (UUID(int=1), date(2026, 1, 2), timedelta(1, 2, 3), b"a")),
    "one time twice": (list[datetime], [datetime(2026, 1, 2, tzinfo=UTC)] * 2),
    "a fixed offset": (datetime, datetime(2026, 1, 2, tzinfo=timezone(timedelta(hours=2)))),
    "declared collections": (tuple[Counter[str], deque[int]], (Counter("aab"), deque([1, 2]))),
    "a declared defaultdict": (defaultdict[str, list[int]], defaultdict(list, a=[1])),
}
INEXACT = {
    "undeclared keys": (dict, {1: SECRET}, "class int in the state does not come back"),
    "an undeclared tuple": (dict, {SECRET: (2, 3)}, "class tuple"),
    "an undeclared defaultdict": (dict[str, int], defaultdict(int), "class defaultdict"),
    "an undeclared OrderedDict": (dict[str, int], OrderedDict(), "class OrderedDict"),
    "an int for a float": (float, 1, "class int"),
    "an int for a Decimal": (set[Decimal], {1}, "class int"),
    "one list twice": (list[list[int]], [[1]] * 2, "class list in the state is in two places"),
    "a list in a frozen value twice": (list[Basket], [Basket([SECRET])] * 2, "class list in the state is in two"),
    "a list in a frozendict twice": (
        list[frozendict[str, list[int]]],
        [frozendict(a=[1])] * 2,
        "list in the state is in two",
    ),
    "a mutable value with a hash twice": (list[Person], [Person(SECRET)] * 2, "class Person in the state is in two"),
    "a value with an identity twice": (list[Token], [Token(SECRET)] * 2, "class Token in the state is in two places"),
    "a subclass": (Person, Employee(SECRET, 1), "class Employee"),
    "a field that is not compared": (Noted, Noted(Decimal(1)), "state.note comes back from JSON as another value"),
    "a modified default": (Model, model_with(lambda each: each.tags.append(SECRET)), "state.tags comes back"),
    "a private attribute": (Model, model_with(lambda each: setattr(each, "_private", SECRET)), "class str"),
    "a secret": (SecretStr, SecretStr(SECRET), "class str"),
    "a named zone": (datetime, datetime(2026, 1, 2, tzinfo=ZoneInfo("Europe/Belgrade")), "class ZoneInfo"),
    "another named zone": (
        Annotated[datetime, AfterValidator(lambda time: time.astimezone(ZoneInfo("Europe/Paris")))],
        datetime(2026, 1, 2, tzinfo=ZoneInfo("Europe/Belgrade")),
        "class ZoneInfo",
    ),
    "other digits": (Annotated[Decimal, AfterValidator(Decimal.normalize)], Decimal("1.10"), "class Decimal"),
    "a bounded deque": (deque[int], deque([1], maxlen=2), "class tuple"),
    "not a number": (float, float("nan"), "the declared type rejects the JSON (float_type)"),
    "another type": (int, SECRET, "the declared type rejects the JSON (int_parsing)"),
    "another type of key": (dict[int, int], {SECRET: 1}, "the declared type rejects the JSON (int_parsing)"),
    "no JSON": (bytes, b"\xff" + SECRET.encode(), "PydanticSerializationError"),
    "too large": (str, "x" * 999_999, "the state has 1000001 bytes as JSON; keep it within 1000000 bytes"),
}


@pytest.mark.parametrize("name", EXACT)
async def test_an_ordinary_state_is_stored(conn, caplog, name):
    declared, state = EXACT[name]
    accounts = await run_commands(conn, declared, state)
    assert (warnings_in(caplog), len(await stored_in(conn))) == ([], 1)
    assert await accounts.load("a") == (state, 0)


@pytest.mark.parametrize("name", INEXACT)
async def test_a_state_that_would_change_is_not_stored_and_is_logged_once(conn, caplog, name):
    declared, state, reason = INEXACT[name]
    await run_commands(conn, declared, state)
    (warning,) = warnings_in(caplog)
    assert reason in warning
    assert SECRET not in warning
    assert await stored_in(conn) == []


async def test_without_pydantic_snapshots_are_rejected(conn, monkeypatch):
    monkeypatch.setitem(sys.modules, "pydantic", None)
    with pytest.raises(InvalidArgument, match=r"snapshots: .* need pydantic: pip install"):
        accounts_on(conn, snapshots=Snapshots("state", int, version=1, every=1))


async def test_a_restored_state_does_not_share_a_default_object(conn):
    limits = {"daily": 100}

    class Account(BaseModel):
        limits_by_period: dict[str, int] = Field(default_factory=lambda: limits)

    def evolve(account, event):
        if event.amount > 1:
            account.limits_by_period["daily"] += event.amount
        return account

    snapshots = Snapshots("limits", Account, version=1, every=3)
    accounts = Aggregates(conn, EventTypes(Deposited), initial=Account, evolve=evolve, snapshots=snapshots)
    for amount in 1, 1, 1, 500:
        await accounts.decide("ana", lambda _, amount=amount: [Deposited(amount)])
    states = [(await accounts.load(stream))[0] for stream in ("ana", "ana", "ben")]
    assert [state.limits_by_period["daily"] for state in states] == [600, 600, 100]
