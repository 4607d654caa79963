"""`EventTypes` writes and reads events by their stored names."""

from dataclasses import dataclass, field, make_dataclass
from datetime import datetime, timedelta, tzinfo
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from pydantic import BaseModel, Field, field_validator

from trio_extreme import EventTypes, InvalidArgument, NewEvent, UnknownEventType
from trio_extreme.testing import recorded


@dataclass
class Lent:
    member: str
    fee: Decimal


@dataclass(eq=False)
class Returned:
    at: datetime


def rename(data):
    return {"member": data["name"], "fee": data.get("fees", [Decimal("0.50")])[0]}


@pytest.fixture
def types():
    types = EventTypes(Returned, ignore=["Noted"])
    types.add(Lent, name="Lent.v2", older={"Lent": rename, "Library.Lent": None})
    return types


def test_a_class_is_written_and_read_under_its_stored_name(types):
    new = types.encode(Lent("ana", Decimal(1)), {"by": "ben"}, id=UUID(int=1))
    assert (new.type, new.metadata, new.id, new.is_json) == ("Lent.v2", b'{"by":"ben"}', UUID(int=1), True)
    assert types.decode(recorded(new.type, new.data)) == Lent("ana", Decimal(1))
    assert types.names(Lent) == ("Lent.v2", "Lent", "Library.Lent")
    assert repr(types) == "<EventTypes of Returned, Lent.v2, Lent, Library.Lent>"


@pytest.mark.parametrize(
    ("name", "data", "fee"),
    [
        ("Library.Lent", '{"member": "ana", "fee": "2"}', "2"),
        ("Lent", '{"name": "ana"}', "0.50"),
        ("Lent", '\ufeff{"name": "ana", "fees": [1.12345678901234567890]}', "1.12345678901234567890"),
    ],
)
def test_an_older_name_is_upgraded(types, name, data, fee):
    assert repr(types.decode(recorded(name, data.encode()))) == repr(Lent("ana", Decimal(fee)))


@pytest.mark.parametrize("name", ["Lent", "Lent.v2"])
@pytest.mark.parametrize("data", [b"\xff", b'{"name": 1}', b"[" * 100_000], ids=["binary", "wrong", "deep"])
def test_data_that_does_not_fit_is_a_value_error(types, name, data):
    with pytest.raises(ValueError, match=r"decode|validation error|too deeply"):
        types.decode(recorded(name, data))


def test_an_unknown_type_is_an_error_unless_it_is_ignored(types):
    assert types.decode(recorded("Noted", b"\xff")) is None
    with pytest.raises(UnknownEventType, match=r"event 3 of stream 'loans' has the unknown type 'Lent\.v3'") as caught:
        types.decode(recorded("Lent.v3", stream="loans", number=3))
    assert (caught.value.stream, caught.value.number, caught.value.type) == ("loans", 3, "Lent.v3")


class OneWay(BaseModel):
    member: str = Field(serialization_alias="Member")


class OneWayWithDefault(BaseModel):
    member: str = Field("", serialization_alias="Member")


class Excluding(BaseModel):
    member: str = Field("", exclude=True)


class Doubling(BaseModel):
    fee: int

    @field_validator("fee")
    @classmethod
    def double(cls, fee):
        return 2 * fee


@dataclass
class Untyped:
    more: dict[str, Any] = field(default_factory=dict)


@pytest.mark.parametrize(
    ("body", "complaint"),
    [
        (OneWay(member="hunter2"), r"OneWay.member is refused \(missing\)"),
        (OneWayWithDefault(member="hunter2"), "member would get its default instead of the stored key 'Member'"),
        (Excluding(member="hunter2"), "Excluding.member comes back"),
        (Doubling(fee=1), "Doubling.fee comes back"),
        (Untyped({"fees": [Decimal(1)]}), r"Untyped.more\[…\]\[…\] comes back"),
    ],
)
def test_what_a_class_cannot_read_back_is_refused_however_it_is_written(body, complaint):
    for write in NewEvent.of, EventTypes(type(body)).encode:
        with pytest.raises(InvalidArgument, match=complaint) as caught:
            write(body)
        assert "hunter2" not in str(caught.value)


def test_a_time_in_the_hour_that_repeats_is_written_by_a_class_without_equality(types):
    class Autumn(tzinfo):
        def utcoffset(self, moment):
            return timedelta(hours=2 - moment.fold)

    assert b"02:30:00+01:00" in types.encode(Returned(datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=Autumn()))).data


@pytest.mark.parametrize(
    ("call", "complaint"),
    [
        (lambda types: types.encode(Untyped()), "Untyped is not among the classes"),
        (lambda types: types.encode(Lent), "must be an instance"),
        (lambda types: types.encode(Lent("ana", None)), "Lent.fee does not allow None"),
        (lambda types: types.add(Lent, name="other"), "Lent was added before"),
        (lambda types: types.add(make_dataclass("Lent", [])), "'Lent' is taken"),
        (lambda types: types.add(Untyped, name="Noted"), "'Noted' is taken or ignored"),
        (lambda types: types.add(Untyped, older={"Untyped": None}), "'Untyped' is taken"),
        (lambda types: types.add(Untyped, name=""), "name must be a non-empty string"),
        (lambda types: types.add(Untyped, older=["old"]), "older must be a dict"),
        (lambda types: types.add(Untyped, older={"old": 1}), "must be a function or None"),
        (lambda types: types.add(int), "must be a dataclass or a pydantic model"),
        (lambda _: EventTypes(ignore="Noted"), "ignore must be a list of type names"),
        (lambda _: EventTypes(ignore=[Lent]), "each of ignore must be a non-empty string"),
    ],
)
def test_a_mistake_is_refused_and_changes_nothing(types, call, complaint):
    with pytest.raises(InvalidArgument, match=complaint):
        call(types)
    assert "Untyped" not in types
