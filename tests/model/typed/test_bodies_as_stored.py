"""The functions of a class see only what is stored, and what the class would lose is named."""

import enum
import itertools
import json
import pickle
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple

import pytest
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    BaseModel,
    BeforeValidator,
    Discriminator,
    Field,
    PlainSerializer,
    PlainValidator,
    RootModel,
    SecretStr,
    Tag,
    TypeAdapter,
    ValidationError,
    WrapValidator,
    create_model,
    field_serializer,
    model_validator,
)
from pydantic_core import PydanticCustomError

from tests.support.upgrade_steps import code_in_step
from trio_extreme import (
    Aggregates,
    EventTypes,
    Handlers,
    InvalidArgument,
    NewEvent,
    TrioExtremeError,
    UnreadableEvent,
)
from trio_extreme.model.typed import shapes
from trio_extreme.testing import recorded

pytestmark = pytest.mark.versions("22.10", "26.1")

LONG = "1.123456789012345678901234567"


def parse(cls, text):
    return recorded("Body", text.encode()).parse(cls)


def parse_value(kind, text):
    return parse(make_dataclass("Body", [("value", kind)]), f'{{"value": {text}}}').value


def encode(kind, value):
    body = make_dataclass("Body", [("value", kind)])(value)
    return EventTypes(type(body)).encode(body)


# --- numbers


@pytest.mark.parametrize("mode", [BeforeValidator, PlainValidator, WrapValidator])
@pytest.mark.parametrize("text", ["19.90", "19.99", "20.0", "1999", LONG, '"1.019,90"'])
def test_a_validator_that_comes_first_gets_the_stored_value_once(mode, text):
    def note(value):
        seen.append(value)
        return Decimal(1)

    seen = []
    watched = Annotated[Decimal, mode((lambda value, handler: note(value)) if mode is WrapValidator else note)]
    assert parse_value(tuple[watched, Decimal], f"[{text}, {LONG}]") == (1, Decimal(LONG))
    assert repr(seen) == repr([json.loads(text)])


def test_functions_that_get_a_whole_object_first_get_it_as_stored():
    seen = []

    class Before(BaseModel):
        amount: Decimal

        @model_validator(mode="before")
        @classmethod
        def note(cls, data):
            seen.append(data)
            return data

    class Constructed(BaseModel):
        amount: Decimal

        def __init__(self, **data):
            seen.append(data)
            super().__init__(**data)

    class Plain(BaseModel):
        amount: Decimal

    chosen = Annotated[
        Annotated[Plain, Tag("a")] | Annotated[int, Tag("b")], Discriminator(lambda data: seen.append(data) or "a")
    ]
    for kind in Before, Constructed, chosen, Before | Plain:
        seen.clear()
        assert parse_value(kind, '{"amount": 19.90}').amount == Decimal("19.9")
        assert seen == [{"amount": 19.9}]


class Tokens(BaseModel):
    amount: Decimal
    weight: float = 0


class TokensWithInit(Tokens):
    def __init__(self, **values):
        super().__init__(**values)


Voucher = Annotated[Literal["voucher"], BeforeValidator(lambda value: value)]
ROUNDING = {
    "discriminator": Annotated[Annotated[Tokens, Tag("a")] | Annotated[int, Tag("b")], Discriminator(lambda _: "a")],
    "init": TokensWithInit,
    "other member": Tokens | Voucher,
    "plain": create_model("Plain", amount=(Annotated[Decimal, PlainValidator(lambda value: Decimal(str(value)))], ...)),
}


@pytest.mark.parametrize("kind", ROUNDING.values(), ids=ROUNDING)
@pytest.mark.parametrize("number", [LONG, "1.000000000000000001", "-9007199254740993.5e2"])
def test_digits_that_would_be_lost_behind_a_function_raise(kind, number):
    cls = make_dataclass("Paid", [("means", list[kind])])
    for _ in range(2):
        with pytest.raises(UnreadableEvent, match="a Decimal would lose digits") as caught:
            parse(cls, f'{{"means": [{{"amount": {number}}}]}}')
    assert number not in str(caught.value)


@pytest.mark.parametrize("kind", ROUNDING.values(), ids=ROUNDING)
@pytest.mark.parametrize("number", ["19.90", "1.5000000000000000000", "0.30000000000000004", f'"{LONG}"', "9" * 30])
def test_a_number_that_keeps_its_value_is_read(kind, number):
    assert parse_value(kind, f'{{"amount": {number}}}').amount == Decimal(number.strip('"'))


@pytest.mark.parametrize("kind", ROUNDING.values(), ids=ROUNDING)
def test_a_float_that_was_printed_with_17_digits_is_read(kind):
    assert parse_value(kind, '{"amount": 19.899999999999999}').amount == Decimal("19.9")


def test_a_long_float_beside_a_decimal_is_read():
    assert parse_value(TokensWithInit, '{"amount": 0.1, "weight": 0.100000000000000001}').amount == Decimal("0.1")


def test_an_after_validator_gets_all_digits_once():
    seen = []
    parse_value(Annotated[Decimal, AfterValidator(seen.append)], LONG)
    assert seen == [Decimal(LONG)]


def test_digits_that_a_class_refuses_are_rounded_as_pydantic_does():
    cents = Annotated[Decimal, Field(decimal_places=2)]
    assert repr(parse_value(cents, "19.899999999999999")) == "Decimal('19.9')"
    with pytest.raises(UnreadableEvent, match="decimal_max_places"):
        parse_value(cents, "19.899")


class Price(NamedTuple):
    amount: Decimal
    weight: float


class First(BaseModel):
    version: Literal[1]
    amount: float


class Second(BaseModel):
    version: Literal[2]
    amount: Decimal


@pytest.mark.parametrize(
    ("kind", "text", "find"),
    [
        (Decimal | Literal["free"], "%s", lambda value: value),
        (Sequence[Decimal], "[%s]", lambda value: value[0]),
        (deque[Decimal], "[1,\n%s]", lambda value: value[1]),
        (defaultdict[str, list[Decimal]], '{"a": [%s]}', lambda value: value["a"][0]),
        (Price, "[%s, 1.10]", lambda value: value.amount),
        (Price, '{"amount" : %s, "weight": 1.10}', lambda value: value.amount),
        (RootModel[Decimal], "%s", lambda value: value.root),
        (
            Annotated[First | Second, Field(discriminator="version")],
            '{"amount": %s, "version": 2}',
            lambda value: value.amount,
        ),
        (create_model("M", a=(Decimal, Field(alias="цена"))), r'{"\u0446ена": %s}', lambda value: value.a),
        (
            create_model("M", a=(Decimal, Field(validation_alias=AliasPath("b", -1, "c")))),
            '{"b": [0, {"c": %s}]}',
            lambda value: value.a,
        ),
        (
            create_model("M", a=(Decimal, Field(validation_alias=AliasChoices("b", "c")))),
            '{"c": %s}',
            lambda value: value.a,
        ),
    ],
)
def test_a_decimal_keeps_its_digits_wherever_it_is(kind, text, find):
    assert repr(find(parse_value(kind, text % LONG))) == repr(Decimal(LONG))


def test_a_class_may_be_a_single_decimal():
    assert parse(RootModel[Decimal], LONG).root == Decimal(LONG)


def test_a_number_that_another_field_gets_too_stays_a_number():
    class Twice(BaseModel, extra="allow"):
        exact: Decimal = Field(validation_alias=AliasChoices("amount", "sum"))
        text: Any = Field(None, validation_alias="amount")

    text = '{"amount": 1.50, "sum": 2.50}'
    body = parse(Twice, text)
    assert body.text == 1.5
    # Whether an unused alias counts as an extra key depends on the version of pydantic.
    assert body.model_extra == Twice.model_validate_json(text).model_extra


def test_a_kind_of_schema_that_is_not_known_is_left_to_pydantic(monkeypatch):
    monkeypatch.setattr(shapes, "_ITEMS", ())
    monkeypatch.setattr(shapes, "_CONTAINERS", ())
    assert parse_value(list[Decimal], f"[{LONG}]") == [Decimal(repr(float(LONG)))]
    assert encode(list[Decimal], [Decimal(LONG)]).data == f'{{"value":["{LONG}"]}}'.encode()


# --- writing


class Right(enum.Flag):
    READ = 1
    WRITE = 2


class Array:
    """Compares element by element, like an array of numpy."""

    __hash__ = None

    def __init__(self, items):
        self.items = list(items)

    def __eq__(self, other):
        return Array(ours == theirs for ours, theirs in zip(self.items, other.items, strict=True))

    def __bool__(self):
        raise ValueError("an array is neither true nor false")


def array_read_by(validator):
    return Annotated[Array, PlainValidator(validator), PlainSerializer(lambda array: array.items)]


def test_a_flag_is_written_only_with_a_declared_type():
    rights = {"rights": Right.READ | Right.WRITE}
    assert encode(dict[str, Right], rights).data == b'{"value":{"rights":3}}'
    with pytest.raises(InvalidArgument, match=r"Body\.value\[…\] comes back as another value"):
        encode(dict[str, Any], rights)


def test_a_value_that_cannot_be_compared_is_judged_by_its_json():
    assert encode(array_read_by(Array), Array([0.5, 1.5])).data == b'{"value":[0.5,1.5]}'
    with pytest.raises(InvalidArgument, match=r"Body\.value comes back as another value"):
        encode(array_read_by(lambda items: Array(reversed(items))), Array([0.5, 1.5]))


class User(BaseModel):
    name: str


class StoredUser(User):
    password_hash: str = Field(exclude=True)


def write_by_upgrade_step(body):
    (step,) = [code for code in code_in_step("You pass a body to `NewEvent.of`") if code.startswith("NewEvent.json(")]
    return eval(step, {"NewEvent": NewEvent, "TypeAdapter": TypeAdapter, "body": body})  # noqa: S307 - the changelog's


def test_what_a_class_leaves_out_on_purpose_is_stored_by_the_upgrade_step():
    class CardAdded(BaseModel):
        number: SecretStr
        pin: Annotated[SecretStr, PlainSerializer(str)]
        user: User

        @field_serializer("number")
        def last_four(self, number):
            return "*" * 12 + number.get_secret_value()[-4:]

    body = CardAdded(number="0000000000001234", pin="1234", user=StoredUser(name="ana", password_hash="hash"))
    with pytest.raises(InvalidArgument, match=r"CardAdded\.number comes back as another value.*NewEvent\.json"):
        NewEvent.of(body)
    event = write_by_upgrade_step(body)
    assert event.type == "CardAdded"
    assert event.data == b'{"number":"************1234","pin":"**********","user":{"name":"ana"}}'


async def test_a_field_without_init_keeps_its_value_if_its_key_is_added_to_the_upgrade_step(conn):
    percent = 2

    @dataclass
    class Charged:
        cents: int
        user: User
        fee: int = field(init=False)

        def __post_init__(self):
            self.fee = self.cents * percent // 100

    body = Charged(500, StoredUser(name="ana", password_hash="hash"))
    with pytest.raises(InvalidArgument, match=r"Charged\.user"):
        NewEvent.of(body)
    without_key = write_by_upgrade_step(body)
    with_key = NewEvent.json(without_key.type, json.loads(without_key.data) | {"fee": body.fee})
    await conn.append("charges", [without_key, with_key])

    percent = 3
    events = [event async for event in conn.read_stream("charges")]
    assert events[1].json() == {"cents": 500, "user": {"name": "ana"}, "fee": 10}
    # Without the key, the reader computes the fee again, at the later rate.
    assert [event.parse(Charged).fee for event in events] == [15, 10]


@pytest.mark.parametrize("write", [NewEvent.of, lambda body: EventTypes(type(body)).encode(body)], ids=["of", "encode"])
def test_writing_runs_each_validator_once_and_refuses_a_class_that_changes_its_values(write):
    numbers = itertools.count(1)
    seen = []

    @dataclass
    class Named:
        customer: Annotated[str, AfterValidator(lambda name: seen.append(name) or name)]

    @dataclass
    class Issued:
        number: int = 0

        def __post_init__(self):
            self.number = next(numbers)

    assert json.loads(write(Named("ana")).data) == {"customer": "ana"}
    assert seen == ["ana"]
    with pytest.raises(InvalidArgument, match=r"Issued\.number comes back as another value"):
        write(Issued())


@dataclass
class Anything:
    def __eq__(self, other):
        return True

    __hash__ = None


@dataclass(eq=False)
class Nothing(Anything):
    pass


def test_a_member_of_a_union_is_not_judged_by_its_own_equality():
    with pytest.raises(InvalidArgument, match="another member of the union"):
        encode(Annotated[Anything | Nothing, Field(union_mode="left_to_right")], Nothing())


class Small(enum.IntEnum):
    ONE = 1


class Large(enum.IntEnum):
    ONE = 1


class Point(NamedTuple):
    x: int


class Size(NamedTuple):
    x: int


class Colour(enum.StrEnum):
    RED = "red"


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Small | Large, Large.ONE),
        (Point | Size, Size(1)),
        (Annotated[Small | Decimal, Field(union_mode="left_to_right")], Decimal(1)),
        (list[Small | Large | None], [None, Large.ONE]),
        (set[Small | Large], {Large.ONE}),
        (dict[str, tuple[int, Point | Size]], {"a": (1, Size(1))}),
    ],
    ids=str,
)
def test_a_member_of_a_union_that_comes_back_as_another_is_refused(kind, value):
    with pytest.raises(InvalidArgument, match="comes back as another value"):
        encode(kind, value)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Small | Large, Small.ONE),
        (Point | Size, Point(1)),
        (int | Large, Large.ONE),
        (Large | int, Large.ONE),
        (Colour | str, Colour.RED),
        (list[Colour | str], [Colour.RED, "blue"]),
        (Annotated[Colour | str, Field(union_mode="left_to_right")], "red"),
        (list[str] | tuple[str, ...], ("a",)),
        (float | None, 1),
        (Sequence[int] | str, (1, 2)),
        (Sequence[int], (1, 2)),
        (dict[str, Any], {"colour": Colour.RED}),
    ],
    ids=str,
)
def test_a_value_may_come_back_as_the_type_that_its_field_declares(kind, value):
    assert encode(kind, value).is_json


# --- what stops a stream


@dataclass
class Closed:
    reason: str = "none"


@dataclass
class Paid:
    amount: int


def aggregates_of(conn, types):
    return Aggregates(conn, types, initial=list, evolve=lambda seen, event: [*seen, event])


async def test_an_event_without_data_is_an_empty_object(conn):
    types = EventTypes(Closed)
    types.add(Paid, older={"Waived": lambda old: {"amount": len(old)}})
    await conn.append("account", [NewEvent("Closed"), NewEvent("Waived")])
    assert await aggregates_of(conn, types).load("account") == ([Closed(), Paid(0)], 1)
    assert (await conn.read_event("account", 0)).parse(Closed) == Closed()


async def test_an_event_that_does_not_fit_is_named(conn):
    types, handlers = EventTypes(Closed, Paid), Handlers()
    handlers.on(Paid)(conn.ping)
    await conn.append("account", [NewEvent("Closed"), NewEvent.json("Paid", {"amount": "hunter2"})])
    event = await conn.read_event("account", 1)
    for call in lambda: aggregates_of(conn, types).decide("account", list), lambda: handlers(event):
        with pytest.raises(UnreadableEvent, match="event 1 of stream 'account', of type 'Paid'") as caught:
            await call()
        for error in caught.value, pickle.loads(pickle.dumps(caught.value)):  # noqa: S301 - our own bytes
            assert (error.stream, error.number, error.type, str(error)) == ("account", 1, "Paid", str(caught.value))
            assert "hunter2" not in f"{error} {error!r}"
    assert issubclass(UnreadableEvent, ValueError)
    assert issubclass(UnreadableEvent, TrioExtremeError)


def refuse_oddly(value):
    raise PydanticCustomError("odd", "it is {what}", {"what": "odd"})


@pytest.mark.parametrize(
    "kind", [int, Annotated[str, AfterValidator(int)], Annotated[str, AfterValidator(refuse_oddly)]]
)
def test_the_error_is_still_that_of_pydantic(kind):
    with pytest.raises(ValidationError) as caught:
        parse_value(kind, '"x"')
    assert caught.value.json() == caught.value.__context__.json()
    assert (caught.value.title, caught.value.error_count()) == ("Body", 1)


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b'{"amount": hunter2}', "expected value at line 1 column 12"),
        (b'{"amount": "hunter2', "EOF while parsing a string at line 1 column 19"),
        (b'{"amount": 1}\nhunter2', "trailing characters at line 2 column 1"),
    ],
)
def test_the_error_has_the_reason_of_the_json_parser(data, reason):
    with pytest.raises(UnreadableEvent) as caught:
        recorded("Paid", data).parse(Paid)
    assert f"Paid is refused (json_invalid: {reason});" in str(caught.value)
    assert "hunter2" not in str(caught.value)


def refuse_as_json(value):
    raise PydanticCustomError("json_invalid", "{error}", {"error": value})


@pytest.mark.parametrize(("validator", "kind"), [(int, "value_error"), (refuse_as_json, "json_invalid")])
def test_the_error_has_no_reason_of_a_validator(validator, kind):
    with pytest.raises(UnreadableEvent) as caught:
        parse_value(Annotated[str, AfterValidator(validator)], '"hunter2"')
    assert f"is refused ({kind});" in str(caught.value)


def test_an_error_of_an_upgrade_names_the_event():
    types = EventTypes()
    types.add(Paid, older={"Old": lambda old: {"amount": int(old["sum"])}})
    with pytest.raises(UnreadableEvent, match=r"event 3 of stream 'account'.*<lambda> has raised ValueError at line"):
        types.decode(recorded("Old", {"sum": "x"}, stream="account", number=3))
    with pytest.raises(KeyError, match="in event 3 of stream 'account', of type 'Old'"):
        types.decode(recorded("Old", {}, stream="account", number=3))


@pytest.mark.parametrize(("base", "value"), [(str, "eur"), (object, "eur"), (int, 978)])
def test_an_enum_key_of_an_upcaster_becomes_its_value(base, value):
    currency = enum.Enum("Currency", {"EUR": value}, type=None if base is object else base)
    priced = make_dataclass("Priced", [("prices", dict[str, int])])
    types = EventTypes()
    types.add(priced, older={"Old": lambda old: {"prices": {currency.EUR: old["cents"]}}})
    assert types.decode(recorded("Old", {"cents": 500})).prices == {str(value): 500}
