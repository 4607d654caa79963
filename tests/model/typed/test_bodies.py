"""What `NewEvent.of` writes can be read back, and `parse` loses nothing."""

from collections import OrderedDict, deque
from collections.abc import Sequence
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import pytest
from pydantic import (
    AfterValidator,
    AnyUrl,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainSerializer,
    PositiveInt,
    RootModel,
    SecretBytes,
    SecretStr,
    SerializeAsAny,
    ValidationError,
    create_model,
)
from pydantic.alias_generators import to_pascal

from trio_extreme import InvalidArgument, NewEvent
from trio_extreme.testing import recorded

LONG = "1.123456789012345678901234567"


@dataclass
class Part:
    size: int


@dataclass
class ColouredPart(Part):
    colour: str


class SamePart(Part):
    pass


class Person(BaseModel):
    name: str


class Member(Person):
    card: int


class Box[T](BaseModel):
    item: T


class Tree(BaseModel):
    price: Decimal
    children: list[Tree] = []


class Cat(BaseModel):
    kind: Literal["cat"]
    price: Decimal


class Dog(BaseModel):
    kind: Literal["dog"]
    price: float


class Point(NamedTuple):
    x: int
    y: int | None


class Options(TypedDict):
    level: int


class Colour(Enum):
    RED = "red"


class Open(BaseModel, extra="allow"):
    pass


class Hidden(BaseModel):
    password: SecretStr = Field(exclude=True)


def write_only(kind, value):
    """Return a body with one field, under an alias that its class cannot read. Its value is not validated."""
    return create_model("Body", value=(kind, Field(serialization_alias="Value"))).model_construct(value=value)


def both_bodies(kind, value):
    return make_dataclass("Body", [("value", kind)])(value), write_only(kind, value)


@pytest.mark.parametrize(
    ("kind", "value", "complaint"),
    [
        *[(kind, None, "Body.value does not allow None") for kind in (Decimal, str, Part, Person, Colour, int | str)],
        *[(kind, None, "does not allow None") for kind in (list[int], dict[str, int])],
        *[(kind, None, "cannot be written") for kind in (Path, AnyUrl, SecretStr)],
        (list[int], [1, None], r"Body.value\[…\] does not allow None"),
        (Sequence[int], (None,), "does not allow None"),
        (deque[int], deque([None]), "does not allow None"),
        (tuple[int | None, int], (1, None), "does not allow None"),
        (dict[str, Decimal], {"a": None}, "does not allow None"),
        (Point, Point(None, 1), "does not allow None"),
        (Options, {"level": None}, "Body.value.level does not allow None"),
        (Options, {}, "lacks 'level'"),
        (Part, Part(None), "Body.value.size does not allow None"),
        (Any, [Part(None)], "size does not allow None"),
        (Box[int], Box(item=None), "item does not allow None"),
        (RootModel[int], RootModel[int].model_construct(None), "does not allow None"),
        (Annotated[Decimal, PlainSerializer(str)], None, "does not allow None"),
        (Literal["a"], "hunter2", "does not allow this str"),
        (PositiveInt, -1, "does not allow this int"),
        (Annotated[list[int], Field(min_length=1)], [], "does not allow this list"),
        (Decimal, Decimal("NaN"), "does not allow this Decimal"),
        (dict[str, Any], {"a": float("nan")}, "not a finite number"),
        (Person, make_dataclass("Other", ["name"])("ana"), "cannot be written"),
        (Part, ColouredPart(1, "red"), "only the fields of Part"),
        (int | Part | None, ColouredPart(1, "red"), "only the fields of Part"),
        (Sequence[Person], [Member(name="ana", card=1)], "only the fields of Person"),
        (SecretStr, SecretStr("hunter2"), "is a secret"),
        (SecretBytes | None, SecretBytes(b"hunter2"), "is a secret"),
        (dict[str, Any], {"a": [SecretStr("hunter2")]}, "is a secret"),
        (Open, Open(password=SecretStr("hunter2")), "value.password is a secret"),
    ],
    ids=str,
)
def test_a_value_that_would_be_wrong_or_lost_is_refused(kind, value, complaint):
    for body in both_bodies(kind, value):
        with pytest.raises(InvalidArgument, match=complaint) as caught:
            NewEvent.of(body)
        assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("kind", "value", "stored"),
    [
        (Decimal | None, None, None),
        (type(None), None, None),
        (Any, None, None),
        (float, 1, 1),
        (Colour, Colour.RED, "red"),
        (Sequence[int], (1, 2), [1, 2]),
        (tuple[int, ...], (1, 2), [1, 2]),
        (tuple[()], (), []),
        (OrderedDict[str, int], OrderedDict(a=1), {"a": 1}),
        (Point, Point(1, None), [1, None]),
        (Options, {"level": 1}, {"level": 1}),
        (Path, Path("a"), "a"),
        (AnyUrl, AnyUrl("https://example.com/"), "https://example.com/"),
        (IPv4Address, IPv4Address("10.0.0.1"), "10.0.0.1"),
        (Box[int], Box(item=1), {"item": 1}),
        (Tree, Tree(price=1, children=[Tree(price=2)]), {"price": "1", "children": [{"price": "2", "children": []}]}),
        (Part, SamePart(1), {"size": 1}),
        (Part | ColouredPart, ColouredPart(1, "red"), {"size": 1, "colour": "red"}),
        (Any, ColouredPart(1, "red"), {"size": 1, "colour": "red"}),
        (SerializeAsAny[Person], Member(name="ana", card=1), {"name": "ana", "card": 1}),
        (Annotated[Cat | Dog, Field(discriminator="kind")], Dog(kind="dog", price=1), {"kind": "dog", "price": 1}),
        (Annotated[Part, PlainSerializer(lambda part: part.size)], ColouredPart(1, "red"), 1),
        (Annotated[int, AfterValidator(Part), PlainSerializer(lambda part: part.size)], Part(1), 1),
        (Annotated[SecretStr, PlainSerializer(SecretStr.get_secret_value, str)], SecretStr("open"), "open"),
        (Hidden, Hidden(password="hunter2"), {}),
        (Open, Open(more=None), {"more": None}),
    ],
)
def test_a_right_value_is_written_even_by_a_class_that_only_writes(kind, value, stored):
    plain, one_way = both_bodies(kind, value)
    assert recorded("Body", plain).json() == {"value": stored}
    assert recorded("Body", one_way).json() == {"Value": stored}


def test_a_value_that_its_class_reads_back_is_written_whatever_the_annotation_says():
    tolerant = Annotated[str, BeforeValidator(lambda text: text or ""), AfterValidator(lambda text: text or None)]
    body, _ = both_bodies(tolerant, None)
    assert recorded("Body", body).parse(type(body)) == body


def parse(kind, text):
    return recorded("Body", b'{"value": %s}' % text.encode()).parse(make_dataclass("Body", [("value", kind)])).value


@pytest.mark.parametrize("number", [LONG, f"-{LONG}", "19.90", "19.9", "100.0", "1e2", "1E+400", "1e+22", "7" * 30])
def test_a_decimal_gets_the_digits_that_are_stored(number):
    assert parse(Decimal, number).as_tuple() == Decimal(number).as_tuple()


@pytest.mark.parametrize(
    ("kind", "text", "wanted"),
    [
        (list[Decimal | None], f"[{LONG}, null, {LONG}8]", [Decimal(LONG), None, Decimal(f"{LONG}8")]),
        (dict[str, int | Decimal], f'{{"a\\": 1.10": {LONG}}}', {'a": 1.10': Decimal(LONG)}),
        (
            tuple[Decimal, float, Any, str, int],
            '[1.10, 1.10, 1.10, "[1.10", 2.0]',
            (Decimal("1.10"), 1.1, 1.1, "[1.10", 2),
        ),
        (tuple[Decimal | float, Decimal | str], "[1.10, 1.10]", (1.1, Decimal("1.1"))),
        (tuple[Annotated[Decimal, BeforeValidator(abs)], Decimal], "[-1.50, 1.50]", (Decimal("1.5"), Decimal("1.50"))),
        (Tree, f'{{"price": 1, "children": [{{"price": {LONG}}}]}}', Tree(price=1, children=[Tree(price=LONG)])),
        (Cat | Dog, '{"kind": "dog", "price": 1.10}', Dog(kind="dog", price=1.1)),
        (
            Annotated[Cat | Dog, Field(discriminator="kind")],
            f'{{"kind": "cat", "price": {LONG}}}',
            Cat(kind="cat", price=LONG),
        ),
    ],
    ids=str,
)
def test_only_numbers_that_go_into_a_decimal_are_treated_so(kind, text, wanted):
    assert repr(parse(kind, text)) == repr(wanted)


def test_json_as_dotnet_writes_it():
    class Paid(BaseModel):
        model_config = ConfigDict(alias_generator=to_pascal, strict=True)
        paid_at: datetime
        amount: Decimal

    text = f'\ufeff{{"$type":"Shop.Paid, Shop","PaidAt":"2024-01-02T03:04:05.1234567+01:00","Amount":{LONG}}}'
    paid = recorded("Paid", text.encode()).parse(Paid)
    assert (paid.paid_at, paid.amount) == (datetime(2024, 1, 2, 2, 4, 5, 123456, UTC), Decimal(LONG))


@pytest.mark.parametrize("text", ["01.10", "1.10.1", '1.10, "x', "[1.10]"])
def test_quoting_makes_no_wrong_data_valid(text):
    with pytest.raises(ValidationError):
        parse(Decimal, text)
