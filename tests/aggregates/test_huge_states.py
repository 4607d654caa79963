"""A state that is too large or too deep is rejected quickly, with its cause."""

import sys
import tracemalloc
from dataclasses import dataclass, make_dataclass
from typing import Annotated

import pytest
from pydantic import BaseModel, BeforeValidator, Field, PlainSerializer

from tests.support.accounts import accounts_on, deposit, warnings_in
from tests.support.snapshots import run_commands
from trio_extreme import InvalidArgument, Snapshots

pytestmark = pytest.mark.parametrize("version", ["4.1.1"])

LONG = "x" * 1_100_000
Packed = Annotated[str, PlainSerializer(len), BeforeValidator(lambda size: "x" * size)]


@dataclass(frozen=True)
class Link:
    inner: Link | None


@dataclass
class Book:
    pages: dict[str, list[str]]


class Unset(BaseModel):
    text: str = LONG


class Deprecated(BaseModel):
    old: int = Field(deprecated=True)


@dataclass
class Excluded:
    text: Annotated[str, Field(exclude=True)] = LONG


def chain(depth):
    state = None
    for _ in range(depth):
        state = Link(state)
    return state


@pytest.mark.parametrize(
    ("declared", "state"),
    [(Book, Book({"all": [LONG] * 100})), (frozendict[str, list[str]], frozendict(all=[LONG] * 100))],
    ids=["dict", "frozendict"],
)
async def test_the_json_of_a_huge_state_is_not_built(conn, caplog, declared, state):
    tracemalloc.start()
    try:
        await run_commands(conn, declared, state)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 20 * len(LONG)
    (warning,) = warnings_in(caplog)
    assert "1000000 bytes" in warning


@pytest.mark.parametrize(
    ("declared", "state"),
    [
        (str, "x" * 999_998),
        (Packed, LONG),
        (Unset, Unset()),
        (Excluded, Excluded()),
        (Link, chain(100)),
        (Deprecated, Deprecated(old=1)),
        (list[int], [1] * 499_999),
    ],
    ids=["largest", "packed", "unset", "excluded", "deep", "deprecated", "numbers"],
)
async def test_a_state_whose_json_fits_is_stored(conn, caplog, declared, state):
    accounts = await run_commands(conn, declared, state)
    assert warnings_in(caplog) == []
    assert await accounts.load("a") == (state, 0)


@pytest.mark.parametrize("depth", [210, 270])
async def test_a_state_that_is_too_deep_for_a_snapshot_is_logged(conn, caplog, depth):
    snapshots = Snapshots("state", Link, version=1, every=1)
    options = {"initial": lambda: chain(1), "evolve": lambda *_: chain(depth), "immutable": True}
    accounts = accounts_on(conn, snapshots=snapshots, **options)
    for function in (deposit(1), deposit(), deposit()):
        await accounts.decide("a", function)
    (warning,) = warnings_in(caplog)
    assert "nested too deeply" in warning


async def test_a_state_that_is_too_deep_to_copy_works_as_immutable(conn):
    options = {"initial": lambda: chain(sys.getrecursionlimit()), "evolve": lambda state, _: state}
    with pytest.raises(InvalidArgument, match=r"nested too deeply.*immutable=True"):
        await accounts_on(conn, **options).decide("a", deposit(1))
    assert await conn.last_number("a") is None
    await accounts_on(conn, immutable=True, **options).decide("a", deposit(1))
    assert await conn.last_number("a") == 0


async def test_270_nested_classes_are_rejected(conn):
    declared = int
    for level in range(270):
        declared = make_dataclass(f"Level{level}", [("inner", declared)])
    with pytest.raises(InvalidArgument, match="nested too deeply"):
        await run_commands(conn, declared, None)
    assert await conn.last_number("a") is None
