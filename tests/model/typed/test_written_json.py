"""`NewEvent.of` stores the JSON that Python's encoder makes of pydantic's values, whichever way it writes a body."""

import json
from dataclasses import dataclass, make_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from math import inf, nan
from typing import Annotated, Any
from uuid import UUID

import pytest
from hypothesis import given, strategies as st
from pydantic import ConfigDict, Field, PlainSerializer, TypeAdapter, create_model

from trio_extreme import InvalidArgument, NewEvent


class Size(Enum):
    SMALL = "s"
    LARGE = 2


@dataclass
class Line:
    item: Annotated[str, Field(alias="Item")]
    price: Decimal | None


def bodies_of(kind, value, **config):
    plain = make_dataclass("Body", [("value", kind)], namespace={"__pydantic_config__": ConfigDict(**config)})
    return plain(value), create_model("Body", __config__=config, value=kind).model_construct(value=value)


def reference(body):
    value = TypeAdapter(type(body)).dump_python(body, mode="json", by_alias=True, round_trip=True)
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (str, "".join(map(chr, [*range(0x2100), 0xFEFF, 0xFFFF, 0x1F600]))),
        (list[str], ["NaN", "Infinity", "null"]),
        (list[int], [0, -1, 2**63, -(10**40)]),
        (list[float], [0.0, -0.0, 0.1, 1e15, 1e16, 1.5e300]),
        (list[float], [1, 1e-7]),
        (list[Decimal], [Decimal("19.90"), Decimal("1E+30"), Decimal("-0")]),
        (tuple[bool, None, bytes, UUID, Size, Size], (True, None, "é".encode(), UUID(int=7), *Size)),
        (list[datetime], [datetime.fromisoformat(f"2026-01-02T03:04:05{rest}") for rest in ("", ".6Z", "+05:30")]),
        (tuple[date, timedelta], (date(2026, 1, 2), timedelta(days=-1, microseconds=5))),
        (tuple[time, set[int]], (time(1, 2), {3})),
        (dict[int, dict[float, dict[UUID, dict[bool, int]]]], {1: {1e-7: {UUID(int=7): {True: 1}}}}),
        (dict[str, Any], {"b": [1, None, {"": 1.5}], "a": {}}),
        (dict[str, list[Line]], {"lines": [Line("a", Decimal(1)), Line("b", None)]}),
        (dict[str, Line], frozendict(line=Line("a", None))),
        (list[int | str | Line], [1, "1", Line("a", None)]),
        (Annotated[int, PlainSerializer(str)], 5),
    ],
    ids=lambda each: ascii(each)[:30],
)
@pytest.mark.parametrize("config", [{}, {"ser_json_bytes": "hex", "val_json_bytes": "hex"}], ids=["default", "hex"])
def test_the_bytes_are_those_of_pythons_encoder(kind, value, config):
    for body, plain in zip(bodies_of(kind, value, **config), bodies_of(kind, thawed(value), **config), strict=True):
        assert NewEvent.of(body).data == reference(plain)


def thawed(value):
    return dict(value) if isinstance(value, frozendict) else value


@dataclass
class Renamed:
    old: Annotated[int, Field(alias="new")]
    new: int


def test_a_key_that_two_fields_share_is_written_once():
    assert NewEvent.of(Renamed(1, 1)).data == b'{"new":1}'
    for body in bodies_of(list[Renamed], [Renamed(1, 1)]):
        assert NewEvent.of(body).data == b'{"value":[{"new":1}]}'


@dataclass
class Measured:
    numbers: list[float]


@given(st.lists(st.floats(allow_nan=False, allow_infinity=False), max_size=20))
def test_a_float_keeps_its_value(numbers):
    stored = json.loads(NewEvent.of(Measured(numbers)).data)["numbers"]
    assert [number.hex() for number in stored] == [number.hex() for number in numbers]


@pytest.mark.parametrize("form", ["null", "constants", "strings"])
@pytest.mark.parametrize("kind", [float, float | None, Any], ids=str)
@pytest.mark.parametrize("value", [nan, inf, -inf])
def test_a_float_that_is_not_finite_is_rejected(form, kind, value):
    for body in bodies_of(kind, value, ser_json_inf_nan=form):
        with pytest.raises(InvalidArgument):
            NewEvent.of(body)
