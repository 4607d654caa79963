"""A key in another spelling raises when it is read, and a member of a union that would change when it is written."""

from dataclasses import dataclass, make_dataclass
from enum import IntEnum
from typing import Annotated, Literal, NotRequired, TypedDict
from uuid import UUID

import pydantic
import pytest
from pydantic import BaseModel, ConfigDict, Field, OnErrorOmit, create_model
from pydantic.alias_generators import to_camel

from trio_extreme import InvalidArgument, NewEvent, UnreadableEvent
from trio_extreme.testing import recorded


def parse(cls, data):
    return recorded("Body", data).parse(cls)


def holder(kind):
    return make_dataclass("Body", [("value", kind)])


# --- spellings

KINDS = {
    "dataclass": lambda: make_dataclass("Line", [("user_id", int, 0), ("user", str, "")]),
    "pydantic dataclass": lambda: pydantic.dataclasses.dataclass(make_dataclass("Line", [("user_id", int, 0)])),
    "model": lambda: create_model("Line", user_id=(int, 0)),
    "typed dict": lambda: TypedDict("Line", {"user_id": NotRequired[int]}),
}


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
@pytest.mark.parametrize("earlier", [{"user_id": 1}, {"other": 1}], ids=["known keys", "other keys"])
def test_each_spelling_raises_in_each_kind_of_class(kind, earlier):
    for key in "userId", "UserID", "user-id", "USER_ID", "userid", "_user_id":
        cls = holder(list[kind()])
        parse(cls, {"value": [earlier]})
        for _ in range(2):
            with pytest.raises(
                UnreadableEvent, match=f"user_id would get its default instead of the stored key '{key}'"
            ):
                parse(cls, {"value": [{}, {key: 5}]})


@pytest.mark.parametrize("is_model", [False, True])
def test_a_class_for_camel_case_raises_for_its_own_older_events(is_model):
    config = ConfigDict(alias_generator=to_camel)
    cls = make_dataclass("Line", [("user_id", int, 0)], namespace={"__pydantic_config__": config})
    cls = create_model("Line", __config__=config, user_id=(int, 0)) if is_model else cls
    assert parse(cls, {"userId": 5}).user_id == 5
    with pytest.raises(UnreadableEvent, match=r"AliasChoices\('userId', 'user_id'\)"):
        parse(cls, {"user_id": 5})


def test_a_key_that_is_right_for_one_class_can_be_wrong_for_another():
    cls = make_dataclass("Order", [("line", KINDS["dataclass"]()), ("userId", int, 0)])
    assert parse(cls, {"line": {"user_id": 1}, "userId": 2, "other": 3}).userId == 2
    with pytest.raises(UnreadableEvent, match="stored key 'userId'"):
        parse(cls, {"line": {"userId": 1}})


def test_one_of_a_hundred_fields_is_found():
    cls = make_dataclass("Wide", [(f"größe_{number}", int, 0) for number in range(100)])
    assert parse(cls, {"größe_1": 1, "größe_100": 1}).größe_1 == 1
    with pytest.raises(UnreadableEvent, match="größe_10 would"):
        parse(cls, {"GrÖße10": 1})


@pytest.mark.parametrize(
    "data",
    [
        {},
        {"discount": 5},
        {"discountCents": None},
        {"discount_cents": 0, "discountCents": 5},
        {"notes": {"discountCents": 5}},
    ],
)
def test_a_key_with_which_nothing_is_lost_is_read(data):
    assert parse(create_model("Placed", discount_cents=(int, 0), notes=(dict[str, int], {})), data).discount_cents == 0


def test_other_keys_change_nothing_where_an_error_would_not_end_the_reading():
    class Open(BaseModel):
        model_config = ConfigDict(extra="allow")
        user_id: int = 0

    line = KINDS["dataclass"]()
    wide = make_dataclass("Wide", [("size", int)])
    in_order = Annotated[line | wide, Field(union_mode="left_to_right")]
    assert parse(Open, {"userId": 5}).model_extra == {"userId": 5}
    assert parse(holder(list[OnErrorOmit[line]]), {"value": [{"other": 1}]}).value == [line()]
    assert parse(holder(in_order), {"value": {"size": 1}}).value == line()


def test_another_member_of_a_union_does_not_claim_a_key():
    card = make_dataclass("Card", [("number", str), ("user_id", int, 0)])
    cash = make_dataclass("Cash", [("till", int)])
    assert parse(holder(card | cash), {"value": {"till": 1, "userId": 5}}).value == cash(1)


# --- unions


@dataclass(frozen=True)
class Approved:
    by: str


@dataclass(frozen=True)
class Rejected:
    by: str


@dataclass(frozen=True)
class Overruled(Approved):
    pass


@dataclass
class Expired:
    by: UUID


@dataclass
class Tagged:
    by: str
    kind: Literal["rejected"] = "rejected"


Small, Large = IntEnum("Small", "ONE"), IntEnum("Large", "ONE")


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Approved | Rejected, Rejected("ana")),
        (Approved | Overruled | None, Overruled("ana")),
        (Approved | Expired, Expired(UUID(int=1))),
        (Approved | dict[str, str], {"by": "ana"}),
        (dict[str, list[Approved | Rejected]], {"a": [Approved("ana"), Rejected("ben")]}),
        (list[Approved] | list[Rejected], [Rejected("ana")]),
        (frozenset[Approved | Rejected], frozenset([Rejected("ana")])),
        (Small | Large, Large.ONE),
    ],
    ids=str,
)
def test_a_member_that_would_be_read_as_another_is_not_written(kind, value):
    with pytest.raises(InvalidArgument, match="another member of the union") as caught:
        NewEvent.of(holder(kind)(value))
    assert "ana" not in str(caught.value)


@pytest.mark.parametrize("value", [Approved("ana"), Tagged("ana"), None])
def test_a_field_that_tells_the_members_apart_is_the_remedy(value):
    cls = holder(Approved | Tagged | None)
    assert parse(cls, NewEvent.of(cls(value)).data).value == value
