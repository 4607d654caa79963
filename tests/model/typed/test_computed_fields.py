"""A dataclass field with `init=False` is stored, and is read back with its stored value."""

import json
import threading
from dataclasses import dataclass, field, make_dataclass
from datetime import date
from decimal import Decimal
from itertools import count
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, NamedTuple, TypedDict

import pydantic
import pytest
from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, PlainSerializer, RootModel
from pydantic.alias_generators import to_camel

from trio_extreme import EventTypes, InvalidArgument, NewEvent, UnreadableEvent
from trio_extreme.testing import recorded

if TYPE_CHECKING:
    from logging import Logger

rates = count(1)
"""Each computation gives another fee."""


@dataclass(frozen=True, slots=True)
class Line:
    amount: int
    total_fee: Decimal = field(init=False)

    def __post_init__(self):
        object.__setattr__(self, "total_fee", Decimal(next(rates)))


class Model(BaseModel):
    line: Line


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True, extra="forbid")
    first_line: Line


class Pair(NamedTuple):
    number: int
    line: Line


class Keys(TypedDict):
    line: Line


@dataclass
class Tree:
    size: int
    half: Tree | None = field(init=False)
    serial: int = field(init=False, default_factory=lambda: next(rates))

    def __post_init__(self):
        self.half = Tree(self.size // 2) if self.size else None


def read_back(body):
    return recorded("Body", EventTypes(type(body)).encode(body).data).parse(type(body))


def holding(kind, value):
    return make_dataclass("Body", [("value", kind)])(value)


@pytest.mark.parametrize(
    "body",
    [
        Line(1),
        Tree(4),
        Model(line=Line(1)),
        Camel(first_line=Line(1)),
        RootModel[list[Line]]([Line(1)]),
        holding(list[Line | None], [Line(1), None, *map(Line, range(100))]),
        holding(dict[int, tuple[str, Line]], {2: ("a", Line(1)), 1: ("b", Line(1))}),
        holding(Line | Tree, Tree(1)),
        holding(Pair, Pair(1, Line(1))),
        holding(Keys, {"line": Line(1)}),
        holding(Annotated[Line, BeforeValidator(lambda value: value)], Line(1)),
    ],
)
def test_the_stored_value_is_read_wherever_the_class_is(body):
    assert read_back(body) == body


@pytest.mark.parametrize("decorate", [dataclass, pydantic.dataclasses.dataclass])
@pytest.mark.parametrize("extra", ["ignore", "forbid"])
def test_the_settings_of_the_class_apply(decorate, extra):
    @decorate
    class Charged:
        __pydantic_config__ = ConfigDict(alias_generator=to_camel, extra=extra)
        total_fee: int = field(init=False, default=0)
        event_kind: Literal["charge"] = field(init=False, default="charge")

        def __post_init__(self):
            self.total_fee = next(rates)

    body = Charged()
    assert json.loads(NewEvent.of(body).data) == {"totalFee": body.total_fee, "eventKind": "charge"}
    assert read_back(body) == body


@pytest.mark.parametrize("decorate", [dataclass, pydantic.dataclasses.dataclass])
def test_the_options_of_a_pydantic_field_apply(decorate):
    @decorate
    class Charged:
        fee: int = Field(init=False, default=0, alias="Fee")
        pin: str = Field(init=False, default="", exclude=True)
        key: str = field(init=False, default="", metadata={"exclude": True})

        def __post_init__(self):
            self.fee, self.pin, self.key = next(rates), "1234", "secret"

    body = Charged()
    assert json.loads(NewEvent.of(body).data) == {"Fee": body.fee}
    assert read_back(body) == body


def test_an_event_without_the_key_gets_the_computed_value():
    assert recorded("Line", {"amount": 1}).parse(Line).total_fee == next(rates) - 1


def test_the_value_is_checked_like_any_other():
    long = "1.123456789012345678901"
    assert recorded("Line", b'{"amount":1,"total_fee":%s}' % long.encode()).parse(Line).total_fee == Decimal(long)
    with pytest.raises(UnreadableEvent, match=r"Line\.total_fee is refused"):
        recorded("Line", {"amount": 1, "total_fee": "x"}).parse(Line)
    wrong = Line(1)
    object.__setattr__(wrong, "total_fee", None)
    with pytest.raises(InvalidArgument, match=r"Line\.total_fee does not allow None"):
        NewEvent.of(wrong)


def test_helpers_and_excluded_fields_are_not_stored():
    @dataclass
    class Issued:
        number: int = field(init=False, compare=False, default_factory=lambda: next(rates))
        lock: Any = field(init=False, compare=False)
        ready: threading.Event = field(init=False, compare=False)
        label: Annotated[str, Field(exclude=True)] = field(init=False)

        def __post_init__(self):
            self.lock, self.ready, self.label = threading.Lock(), threading.Event(), "issue"

    body = Issued()
    assert json.loads(NewEvent.of(body).data) == {"number": body.number}
    assert (read_back(body).number, read_back(body).label) == (body.number, "issue")


def test_a_field_that_cannot_be_stored_raises_only_when_it_is_written():
    def make(kind):
        namespace = {"__post_init__": lambda self: setattr(self, "span", range(3))}
        return make_dataclass("Booked", [("span", kind, field(init=False))], namespace=namespace)

    with pytest.raises(InvalidArgument, match=r"Booked\.span has init=False.*exclude=True"):
        NewEvent.of(make(range)())
    assert recorded("Booked", {}).parse(make(range)).span == range(3)
    assert read_back(make(Annotated[range, Field(exclude=True)])()).span == range(3)


@pytest.mark.parametrize(
    "body",
    [
        holding(frozenset[Line], frozenset([Line(1)])),
        holding(Annotated[Line, PlainSerializer(lambda line: line.amount)], Line(1)),
    ],
)
def test_a_field_whose_place_in_the_json_is_unknown_raises(body):
    with pytest.raises(InvalidArgument, match="inside a set, or behind a serializer"):
        NewEvent.of(body)


@dataclass
class Paid:
    note: dict[str, int] | str
    fee: Annotated[int, Field(default=-1)] = field(init=False, default=7)
    tax: int = field(init=False, default=8)


@dataclass
class Nested:
    inner: Nested = None
    fee: int = field(init=False, default=7)


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b'{"note": "", "fee": 1, "tax": 2}', (1, 2)),
        (b'{"note": "", "t\\u0061x": 2}', (7, 2)),
        (b'{"note": {"fee": 1}}', (7, 8)),
        (b'{"note": "tax"}', (7, 8)),
    ],
)
def test_only_a_key_of_the_body_itself_counts_in_any_spelling(data, expected):
    paid = recorded("Paid", data).parse(Paid)
    assert (paid.fee, paid.tax) == expected


def test_a_class_that_contains_itself_gets_each_stored_value():
    nested = recorded("Nested", {"inner": {"fee": 1}, "fee": 2}).parse(Nested)
    assert (nested.inner.fee, nested.fee) == (1, 2)


def test_the_json_of_a_flat_class_is_parsed_by_pydantic_alone(monkeypatch):
    monkeypatch.setattr("trio_extreme.model.typed.computed_fields.parse", None)
    assert recorded("Line", {"amount": 1, "total_fee": "0.5"}).parse(Line).total_fee == Decimal("0.5")


def test_other_annotations_may_have_names_that_only_type_checkers_know():
    class Logging:
        audit: Logger

    @dataclass
    class Charged(Logging):
        log: ClassVar[Logger]
        fee: Decimal = field(init=False, default_factory=lambda: Decimal(next(rates)))

    body = Charged()
    assert read_back(body) == body


def test_a_field_whose_own_type_is_unknown_must_not_need_storing():
    @dataclass
    class Charged:
        first: Logger = field(init=False, compare=False)
        second: Annotated[Logger, Field(exclude=True)] = field(init=False)
        third: Logger = field(init=False, metadata={"exclude": True})

        def __post_init__(self):
            self.first = self.second = self.third = self.fourth = None

    @dataclass
    class Logged(Charged):
        fourth: Logger = field(init=False)

    assert NewEvent.of(Charged()).data == b"{}"
    with pytest.raises(InvalidArgument, match=r"Logged\.fourth has init=False"):
        NewEvent.of(Logged())


# --- generic classes


@dataclass
class Latest[T]:
    values: list[T]
    last: T = field(init=False)
    others: Annotated[list[T] | None, Field(alias="rest")] = field(init=False)

    def __post_init__(self):
        *self.others, self.last = self.values


@dataclass
class Quoted[T]:
    values: list[T]
    last: "T" = field(init=False)  # noqa: UP037 - as with the import from `__future__`

    def __post_init__(self):
        self.last = self.values[-1]


@dataclass
class Outer[K, V]:
    inner: Latest[V]
    again: Latest[V] = field(init=False)

    def __post_init__(self):
        self.again = self.inner


class Box[T](BaseModel):
    inner: Latest[T]


class Entry[T](TypedDict):
    inner: Latest[T]


class Row[T](NamedTuple):
    inner: Latest[T]


@dataclass
class Total[T = date]:
    total: T = field(init=False)


@dataclass
class Sum[U](Total[list[U]]):
    def __post_init__(self):
        self.total = [Decimal("0.50")]


@dataclass
class Price(Sum[Decimal]):
    pass


@dataclass
class Day(Total):
    def __post_init__(self):
        self.total = date(2027, 1, 9)


type Many[T] = list[Latest[T] | Many[T]]

PRICES = Latest([Decimal("1.50"), Decimal("2.00")])
TEXTS = Latest(["1.50", "2.00"])
DAYS = Latest([date(2027, 1, 8), date(2027, 1, 9)])


@pytest.mark.parametrize(
    "body",
    [
        holding(Latest[Decimal], PRICES),
        holding(Quoted[Decimal], Quoted(PRICES.values)),
        make_dataclass("Body", [("a", Latest[str]), ("b", Latest[Decimal]), ("c", Latest[str])])(TEXTS, PRICES, TEXTS),
        holding(tuple[Latest[str], Latest[Decimal], Latest[date]], (TEXTS, PRICES, DAYS)),
        holding(dict[str, Latest[Decimal] | None], {"a": PRICES, "b": None}),
        holding(frozendict[str, Latest[Decimal]], frozendict(a=PRICES)),
        holding(list[Latest[Decimal] | Latest[date]], [DAYS, PRICES]),
        holding(list[Outer[int, Decimal] | Outer[int, date]], [Outer(DAYS), Outer(PRICES)]),
        holding(Box[date] | Box[Decimal], Box[Decimal](inner=PRICES)),
        holding(RootModel[Latest[date]] | RootModel[Latest[Decimal]], RootModel[Latest[Decimal]](PRICES)),
        holding(Many[Decimal], [PRICES, [PRICES]]),
        holding(Outer[str, Decimal], Outer(PRICES)),
        holding(Box[Decimal], Box[Decimal](inner=PRICES)),
        Box[Decimal](inner=PRICES),
        holding(Entry[Decimal], {"inner": PRICES}),
        holding(Row[Decimal], Row(PRICES)),
        holding(Sum[Decimal], Sum()),
        Price(),
        Day(),
        TEXTS,
    ],
)
def test_a_field_of_a_type_parameter_is_read_as_its_argument(body):
    assert repr(read_back(body)) == repr(body)


def test_a_field_of_a_type_parameter_gets_its_stored_value_and_is_checked():
    body = holding(Latest[Decimal], Latest([Decimal(1)]))
    data = b'{"value": {"values": [1], "last": 1.123456789012345678901}}'
    assert recorded("Body", data).parse(type(body)).value.last == Decimal("1.123456789012345678901")
    body.value.last = None
    with pytest.raises(InvalidArgument, match=r"Latest\.last does not allow None"):
        NewEvent.of(body)
