"""Snapshots of unions of pydantic models whose tags have defaults."""

import json
from collections import deque
from dataclasses import dataclass, make_dataclass
from typing import Annotated, Literal, TypedDict

import pytest
from pydantic import AfterValidator, BaseModel, Discriminator, Field, RootModel, Tag, TypeAdapter, create_model
from pydantic_core import PydanticCustomError

from tests.support.accounts import accounts_on, never, warnings_in
from tests.support.snapshots import SECRET, run_commands, stored_in, version
from trio_extreme import NewEvent, Snapshots

__all__ = ["version"]


class New(BaseModel, frozen=True):
    kind: Literal["new"] = "new"


class Active(BaseModel, frozen=True):
    kind: Literal["active"] = "active"
    limit: int = 0
    plan: Literal["free", "paid"] = "free"


class Boxed[T](BaseModel):
    kind: Literal["box", "crate"] = "box"
    content: T


class Hidden(BaseModel):
    kind: Literal["hidden"] = Field("hidden", exclude=True)


class Loose(BaseModel):
    kind: str = "active"


def by_kind(union):
    return Annotated[union, Field(discriminator="kind")]


def by_function(active, get):
    def kind_of(value):
        return get(value, "kind") if isinstance(value, dict) else value.kind

    return Annotated[Annotated[New, Tag("new")] | Annotated[active, Tag("active")], Discriminator(kind_of)]


Status = by_kind(New | Active)
On, Off = (create_model(name, kind=(Literal[name], Field(name, alias="type"))) for name in ("on", "off"))


class Account(BaseModel):
    status: New | Active = Field(discriminator="kind")
    first: Status = New()


@dataclass
class Ledger:
    accounts: dict[int, Account]


EXACT = {
    "discriminator": (Status, Active(limit=5)),
    "no discriminator": (New | Active, Active()),
    "function": (by_function(Active, dict.__getitem__), Active()),
    "optional": (Status | None, Active()),
    "one member": (by_kind(Active), Active()),
    "alias": (by_kind(On | Off), Off()),
    "some tags passed": (list[Status], [New(), New(kind="new"), Active(kind="active"), Active(limit=0)]),
    "nested": (Ledger, Ledger({2: Account(status=Active(), first=New()), 1: Account(status=New(kind="new"))})),
    "generic": (by_kind(New | Boxed[Status]), Boxed[Status](content=Active())),
    "root model": (RootModel[Status], RootModel[Status](Active())),
    "other containers": (tuple[deque[Status], frozenset[Status]], (deque([New()]), frozenset([Active()]))),
}

INEXACT = {
    "excluded": (by_kind(New | Hidden), Hidden(), "lacks the tag 'kind'"),
    "no Literal": (by_function(Loose, dict.get), Loose(), "lacks the tag kind_of()"),
    "mixed set": (set[Status], {New(kind="new"), Active()}, "pass 'kind' to all"),
    "another field": (by_kind(New | Boxed), Boxed(content=(SECRET,)), "tag 'kind', a value of class tuple"),
}


def set_fields(declared, state):
    return TypeAdapter(declared).dump_json(state, exclude_unset=True)


@pytest.mark.parametrize("name", EXACT)
async def test_a_union_is_stored_and_remembers_which_fields_were_set(conn, caplog, name):
    declared, state = EXACT[name]
    loaded, _ = await (await run_commands(conn, declared, state)).load("a")
    assert warnings_in(caplog) == []
    assert (loaded, set_fields(declared, loaded)) == (state, set_fields(declared, state))
    # This is how 0.8.0 reads it.
    (snapshot,) = await stored_in(conn)
    assert TypeAdapter(declared).validate_json(snapshot.data) == state


async def test_a_validator_may_report_a_missing_tag_without_its_name(conn, caplog):
    def reject(state):
        raise PydanticCustomError("union_tag_not_found", "no tag")

    await run_commands(conn, Annotated[int, AfterValidator(reject)], 1)
    (warning,) = warnings_in(caplog)
    assert "rejects the JSON (union_tag_not_found)" in warning


@pytest.mark.parametrize("name", INEXACT)
async def test_the_warning_names_the_tag(conn, caplog, name):
    declared, state, reason = INEXACT[name]
    await run_commands(conn, declared, state)
    (warning,) = warnings_in(caplog)
    assert reason in warning
    assert SECRET not in warning
    assert await stored_in(conn) == []


@pytest.mark.parametrize("options", [{}, {"kind": "active"}])
async def test_a_set_is_stored_if_all_or_none_of_its_tags_are_passed(conn, options):
    state = {Active(limit=limit, **options) for limit in range(100)}
    loaded, _ = await (await run_commands(conn, set[Status], state)).load("a")
    assert loaded == state
    assert all(each.model_fields_set == {"limit", *options} for each in loaded)


@pytest.mark.parametrize("union", [Status, New | Active])
async def test_the_stored_format_has_no_other_defaults(conn, union):
    await run_commands(conn, list[union], [Active(), New(kind="new")])
    (snapshot,) = await stored_in(conn)
    assert snapshot.json() == [{"kind": "active"}, {"kind": "new"}]
    assert json.loads(snapshot.metadata)["unset_tags"] == "10"


@pytest.mark.parametrize(
    "make",
    [
        lambda names: make_dataclass("Pair", [(name, Status) for name in names]),
        lambda names: create_model("Pair", **dict.fromkeys(names, (Status, ...))),
        lambda names: TypedDict("Pair", dict.fromkeys(names, Status)),
    ],
    ids=["dataclass", "model", "typed dict"],
)
async def test_reordered_fields_keep_their_own_tags(conn, make):
    old = make("ab")
    new = make("ba")
    await run_commands(conn, old, old(a=New(), b=New(kind="new")))
    loaded, _ = await accounts_on(conn, evolve=never, snapshots=Snapshots("state", new, version=1, every=1)).load("a")
    assert json.loads(set_fields(new, loaded)) == {"a": {}, "b": {"kind": "new"}}


async def test_a_snapshot_with_another_number_of_tags_is_not_used(conn, caplog):
    accounts = await run_commands(conn, Status, New())
    (snapshot,) = await stored_in(conn)
    metadata = json.loads(snapshot.metadata) | {"unset_tags": "11"}
    await conn.append(snapshot.stream, NewEvent.json("$snapshot", snapshot.json(), metadata))
    assert await accounts.load("a") == ("computed", 0)
    (warning,) = warnings_in(caplog)
    assert "other tags" in warning
