"""A deploy changes the fields of the state, and keeps `version`. No snapshot may give a field its default."""

import json
from collections.abc import Sequence
from dataclasses import make_dataclass
from typing import Annotated, Literal, NamedTuple, TypedDict

import pytest
from pydantic import BaseModel, Field, RootModel, TypeAdapter, create_model

from tests.support.accounts import accounts_on, warnings_in
from tests.support.snapshots import append_ones, stored_in, take_snapshot, version
from trio_extreme import NewEvent, Snapshots

__all__ = ["version"]


def data_class(names, title="Account"):
    return make_dataclass(title, [(name, int, 0) for name in names])


def model(names, title="Account", **others):
    return create_model(title, **dict.fromkeys(names, (int, 0)), **others)


def typed_dict(names):
    return TypedDict("Account", dict.fromkeys(names, int), total=False)


def named_tuple(names):
    return NamedTuple("Account", [(name, int) for name in names])


def holder(**classes):
    return model("", **{name: (cls | None, None) for name, cls in classes.items()})


def tagged(first, second):
    union = model(first, kind=(Literal["x"], "x")) | model(second, kind=(Literal["y"], "y"))
    return Annotated[union, Field(discriminator="kind")]


def tree(leaf):
    class Tree(BaseModel):
        children: list[Tree] = []
        value: leaf | None = None

    return Tree


def with_extras(cls):
    class Extras(BaseModel, extra="allow"):
        __pydantic_extra__: dict[str, cls]

    return Extras


async def uses_snapshot(conn, declared, content):
    """Run a command whose events lead to the state with this JSON content. Return whether it applies no event."""

    def evolve(_, event):
        applied.append(event)
        return TypeAdapter(declared).validate_python(content)

    applied = []
    await take_snapshot(accounts_on(conn, evolve=evolve, snapshots=Snapshots("s", declared, version=1, every=1)))
    return not applied


async def remove_field_names(conn):
    """Replace the only snapshot by that which 0.8.0 would have stored."""
    (snapshot,) = await stored_in(conn)
    metadata = {key: json.loads(snapshot.metadata)[key] for key in ("format", "name", "version", "first", "last")}
    await conn.append(snapshot.stream, NewEvent.json("$snapshot", snapshot.json(), metadata))
    await conn.update_metadata(snapshot.stream, truncate_before=1)


CHANGES = {
    "new in a dataclass": (data_class("a"), data_class("ab"), {"a": 1}),
    "new in a model": (model("a"), model("ab"), {"a": 1}),
    "new in a typed dict": (typed_dict("a"), typed_dict("ab"), {"a": 1}),
    "renamed in a dataclass": (data_class("a"), data_class("b"), {"a": 1}),
    "renamed in a model": (model("a"), model("b"), {"a": 1}),
    "alias": (model("a"), model("", a=(int, Field(0, alias="b"))), {"a": 1}),
    "order of a named tuple": (named_tuple("ab"), named_tuple("ba"), [1, 2]),
    "nested": (dict[str, Sequence[data_class("a")]], dict[str, Sequence[data_class("ab")]], {"k": [{}]}),
    "root model": (RootModel[list[model("a")]], RootModel[list[model("ab")]], [{}]),
    "recursive": (tree(model("a")), tree(model("ab")), {"children": [{"value": {}}]}),
    "extras": (with_extras(model("a")), with_extras(model("ab")), {"k": {}}),
    "moved between classes": (holder(x=model("a"), y=model("ab")), holder(x=model("ab"), y=model("a")), {"x": {}}),
    "moved between tags": (tagged("", "a"), tagged("a", ""), {"kind": "x"}),
    "as in another member": (model("a") | model("a") | model("ab"), model("ab") | model("a") | model("ab"), {}),
}


@pytest.mark.parametrize("change", CHANGES)
async def test_each_side_of_a_rolling_deploy_uses_only_its_own_snapshot(conn, caplog, change):
    old, new, content = CHANGES[change]
    await append_ones(conn, 1)
    assert [await uses_snapshot(conn, each, content) for each in (old, new, old, new)] == [False, False, True, True]
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("make", [data_class, model])
async def test_a_new_field_includes_the_events_before_the_snapshot(conn, make):
    def release(names):
        def evolve(state, event):
            return cls(**{name: getattr(state, name) + event.amount for name in names})

        cls = make(names)
        return accounts_on(conn, initial=cls, evolve=evolve, snapshots=Snapshots("s", cls, version=1, every=5))

    await append_ones(conn, 5)
    await take_snapshot(release(["balance"]))
    await append_ones(conn, 1)
    state, _ = await release(["balance", "payout"]).load("a")
    assert (state.balance, state.payout) == (6, 6)


@pytest.mark.parametrize("make", [data_class, model])
@pytest.mark.parametrize("has_names", [True, False])
async def test_a_renamed_class_with_reordered_fields_keeps_its_snapshot(conn, caplog, make, has_names):
    await append_ones(conn, 1)
    await uses_snapshot(conn, make("abc"), {"a": 1, "b": 2})
    if not has_names:
        await remove_field_names(conn)
    assert await uses_snapshot(conn, make("cba", "Wallet"), {})
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("change", ["new in a dataclass", "renamed in a model", "alias", "nested"])
async def test_a_snapshot_without_field_names_is_replaced_if_its_json_has_other_keys(conn, caplog, change):
    old, new, content = CHANGES[change]
    await append_ones(conn, 1)
    await uses_snapshot(conn, old, content)
    await remove_field_names(conn)
    assert [await uses_snapshot(conn, new, content) for _ in range(2)] == [False, True]
    (warning,) = warnings_in(caplog)
    assert "stored fields differ" in warning


async def test_a_snapshot_without_field_names_is_skipped_together_with_its_successor(conn):
    await append_ones(conn, 1)
    await uses_snapshot(conn, model("a"), {})
    await remove_field_names(conn)
    await append_ones(conn, 1)
    await uses_snapshot(conn, model("a"), {})
    new = model("ab")
    snapshots = Snapshots("s", new, version=1, every=1)
    accounts = accounts_on(conn, initial=new, evolve=lambda state, _: new(b=state.b + 1), snapshots=snapshots)
    assert await accounts.load("a") == (new(b=2), 1)


async def test_the_stored_names(conn):
    await append_ones(conn, 1)
    await uses_snapshot(conn, holder(status=tagged("", "a"), pair=named_tuple("ba")), {})
    (snapshot,) = await stored_in(conn)
    names = ["pair: a=1 b=0", "state: pair status", "status[x]: kind", "status[y]: a kind"]
    assert json.loads(snapshot.metadata)["fields"] == names
