"""A `frozendict` works in an event wherever a `dict` does, and is checked like one."""

import json
import traceback
from collections.abc import Mapping
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from math import inf
from typing import Annotated, Any, NamedTuple, TypedDict

import pytest
from pydantic import BaseModel, Field, PlainSerializer, RootModel, SecretStr

from trio_extreme import EventTypes, InvalidArgument, NewEvent, StreamMetadata
from trio_extreme.testing import recorded


def holding(kind, value):
    return make_dataclass("Body", [("value", kind)], frozen=True)(value)


class Limits(TypedDict):
    most: int


class Pair(NamedTuple):
    exact: frozendict[str, int]
    loose: Mapping[str, int]


class Options(BaseModel):
    limits: Mapping[str, int] = frozendict(most=1)


@dataclass(frozen=True)
class Priced:
    price: Annotated[Decimal, Field(alias="Price")]
    fees: Mapping[str, Decimal] = field(init=False, default=frozendict(card=Decimal("0.10")))


ONE = frozendict(most=1)


@pytest.mark.parametrize("kind", [frozendict[str, Any], Mapping[str, Any], dict[str, Any], Any])
@pytest.mark.parametrize(("value", "complaint"), [(SecretStr("hunter2"), "is a secret"), (inf, "not a finite number")])
def test_a_value_that_would_be_lost_is_refused(kind, value, complaint):
    with pytest.raises(InvalidArgument, match=complaint):
        NewEvent.of(holding(kind, frozendict(limits=frozendict(value=value))))


@pytest.mark.parametrize(
    ("body", "stored"),
    [
        (holding(frozendict[str, int], ONE), ONE),
        (holding(Mapping[str, int], ONE), ONE),
        (holding(dict[str, int] | None, ONE), ONE),
        (holding(Limits, ONE), ONE),
        (holding(Options, Options()), {"limits": ONE}),
        (holding(RootModel[Mapping[str, int]], RootModel[Mapping[str, int]].model_construct(ONE)), ONE),
        (holding(Pair, Pair(ONE, ONE)), [ONE, ONE]),
        (holding(list[Mapping[str, int]], [ONE, {}]), [ONE, {}]),
        (holding(frozendict[str, Mapping[str, int]], frozendict(a=ONE)), {"a": ONE}),
        (holding(Mapping[str, frozendict[str, int]], frozendict(a=ONE)), {"a": ONE}),
        (holding(Mapping[str, Annotated[Decimal, PlainSerializer(float)]], frozendict(a=Decimal(2))), {"a": 2.0}),
        (
            holding(Mapping[str, Priced], frozendict(a=Priced(Decimal(2)))),
            {"a": {"Price": "2", "fees": {"card": "0.10"}}},
        ),
    ],
)
def test_it_is_written_as_the_declared_mapping(body, stored):
    before = repr(body)
    types = EventTypes(type(body))
    event = types.encode(body)
    assert json.loads(event.data) == {"value": stored}
    assert types.decode(recorded(event.type, event.data)) == body
    assert repr(body) == before


def test_an_error_shows_none_of_its_values():
    @dataclass
    class Booked:
        names: Mapping[str, str]
        span: range = field(init=False)

        def __post_init__(self):
            self.span = range(3)

    names = frozendict(name="hunter2")
    for body in Booked(names), holding(Mapping[str, int], names):
        with pytest.raises(InvalidArgument) as caught:
            NewEvent.of(body)
        assert "hunter2" not in "".join(traceback.format_exception(caught.value))


def test_a_body_that_contains_itself_is_refused():
    items = []
    items.append(frozendict(items=items))
    with pytest.raises(InvalidArgument, match="cannot be written"):
        NewEvent.of(holding(Any, items))


def test_an_upcaster_that_returns_one_keeps_all_digits():
    cls = make_dataclass("Paid", [("price", Decimal)])
    types = EventTypes()
    types.add(cls, older={"Old": lambda old: frozendict(price=old["cost"])})
    assert types.decode(recorded("Old", b'{"cost": 1.123456789012345678901}')).price == Decimal(
        "1.123456789012345678901"
    )


def test_a_recorded_model_inside_one_has_its_fields_set():
    class Edited(BaseModel):
        note: str = ""

    body = recorded("Body", holding(frozendict[str, Edited], frozendict(a=Edited()))).body
    assert (type(body.value), body.value["a"].model_fields_set) == (frozendict, {"note"})


def test_it_is_json_data_and_metadata():
    nested = frozendict(limits=ONE)
    event = NewEvent.json("Set", nested, nested)
    assert event.data == event.metadata == StreamMetadata(custom=nested).to_json() == b'{"limits":{"most":1}}'
