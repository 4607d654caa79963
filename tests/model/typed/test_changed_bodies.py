"""Bodies that do not come back as they were written: ambiguous unions, unset fields, and binary data."""

from dataclasses import make_dataclass
from datetime import datetime, timedelta, timezone
from http import HTTPStatus
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar

import pytest
from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, create_model

from trio_extreme import InvalidArgument, NewEvent
from trio_extreme.testing import recorded

T = TypeVar("T")


def model(name, **fields):
    return create_model(name, **{key: each if type(each) is tuple else (each, ...) for key, each in fields.items()})


def plain(name, **fields):
    return make_dataclass(name, [(key, *each) if type(each) is tuple else (key, each) for key, each in fields.items()])


def read_back(body):
    return recorded("Any", NewEvent.of(body).data).parse(type(body))


@pytest.mark.parametrize(("first", "second"), [(model, model), (plain, plain), (model, plain)])
def test_members_with_the_same_fields_are_not_written(first, second):
    approved = first("Approved", by=str, at=int, kind=(str, "approved"))
    rejected = second("Rejected", at=int, by=str, kind=(str, "rejected"))
    for outer in model, plain:
        body = outer("Reviewed", verdicts=list[approved | rejected | None])(verdicts=[rejected(by="ana", at=1)])
        with pytest.raises(InvalidArgument, match=r"Reviewed.verdicts\[…\] .* another member of the union"):
            NewEvent.of(body)


@pytest.mark.parametrize("make", [model, plain])
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ((Literal["Approved"], "Approved"), (Literal["Rejected"], "Rejected")),
        ((int, 1), (str, "1")),
        ((int, Field(1, lt=5)), (int, Field(7, ge=5))),
    ],
)
def test_a_field_tells_the_members_apart(make, first, second, caplog):
    rejected = make("Rejected", kind=second)
    value = getattr(second[1], "default", second[1])
    body = plain("Reviewed", verdict=make("Approved", kind=first) | rejected)(rejected(kind=value))
    assert read_back(body) == body
    assert not caplog.records


def test_generic_members_differ_by_their_arguments(caplog):
    class First(BaseModel, Generic[T]):
        kind: T

    class Second(BaseModel, Generic[T]):
        kind: T

    body = plain("Chosen", one=First[Literal[1]] | Second[Literal[2]])(Second[Literal[2]](kind=2))
    assert read_back(body) == body
    assert not caplog.records


@pytest.mark.parametrize("validator", [BeforeValidator, AfterValidator])
def test_the_users_code_may_tell_the_members_apart(validator):
    def choose(value):
        to = value["to"] if isinstance(value, dict) else value.to
        return sms(to) if to.isdigit() else mail(to)

    mail = plain("Mail", to=str)
    sms = plain("Sms", to=str)
    body = plain("Sent", way=Annotated[mail | sms, validator(choose)])(sms("555"))
    assert read_back(body) == body
    with pytest.raises(InvalidArgument, match="another member of the union"):
        NewEvent.of(plain("Sent", way=Annotated[mail | sms, validator(lambda value: value)])(sms("555")))


def test_a_union_that_its_parent_resolves_or_never_stores_is_written(caplog):
    cat = model("Cat", called=str)
    dog = model("Dog", called=str)

    class Adopted(BaseModel):
        barks: bool
        pet: cat | dog
        _notes: str = ""

        def model_post_init(self, context):
            self.pet = (dog if self.barks else cat)(called=self.pet.called)

    cached = model("Cached", pet=(cat | dog | None, Field(None, exclude=True)))
    for body in Adopted(barks=True, pet=dog(called="Rex")), cached():
        assert read_back(body) == body
    assert not caplog.records

    class Found(BaseModel):
        pet: cat | dog
        _notes: str = ""

    with pytest.raises(InvalidArgument, match="another member of the union"):
        NewEvent.of(Found(pet=dog(called="Rex")))


class Edited(BaseModel):
    address: str | None = None
    note: str | None = None


def test_a_unit_test_finds_the_unset_fields_set_as_a_reader_does():
    edited = Edited(note="ring twice")
    nested = plain("Edits", edits=list[Edited])([edited])
    for body in read_back(edited), recorded("Edited", edited).body, recorded("Edits", nested).body.edits[0]:
        assert body.model_dump(exclude_unset=True) == {"address": None, "note": "ring twice"}
    assert edited.model_fields_set == {"note"}


def test_recorded_keeps_the_types_of_values_while_it_marks_fields_at_any_depth():
    class Tag(Edited, frozen=True):
        pass

    class Scheduled(Edited):
        at: datetime
        status: Any
        tags: dict[str, frozenset[Tag]]

    at = datetime(2027, 1, 2, tzinfo=timezone(timedelta(hours=1), "CET"))
    body = recorded("Scheduled", Scheduled(at=at, status=HTTPStatus.OK, tags={"new": {Tag()}})).body
    assert (body.at.tzname(), body.status.phrase) == ("CET", "OK")
    assert body.model_dump_json(exclude_unset=True) == body.model_dump_json()


def test_recorded_shares_all_but_the_models_that_it_marks_and_their_containers():
    currency = object()

    class Priced(Edited):
        _currency: object

        def model_post_init(self, context):
            self._currency = currency

    class Line(NamedTuple):
        prices: tuple[int, Priced]
        notes: list[str]

    given = make_dataclass("Ordered", [("lines", list[Line])], frozen=True)([Line((1, Priced()), [])])
    body = recorded("Ordered", given).body
    assert body == given
    assert body.lines[0].notes is given.lines[0].notes
    assert [each.lines[0].prices[1].model_fields_set for each in (given, body)] == [set(), {"address", "note"}]


def test_recorded_keeps_a_body_that_is_complete_or_does_not_come_back():
    class Hidden(Edited):
        token: str = Field(exclude=True)

    class Converted(Edited):
        cents: Annotated[int, AfterValidator(lambda euros: euros * 100)]

    for body in Edited(address="here", note=None), Hidden(token="x"), Converted(cents=2):
        assert recorded("Any", body).body is body


@pytest.mark.parametrize("declared", [bytes, bytes | None, int | bytes])
def test_the_error_for_binary_data_names_settings_that_store_it(declared):
    with pytest.raises(InvalidArgument, match='ser_json_bytes="base64", val_json_bytes="base64"'):
        NewEvent.of(plain("Scanned", image=declared)(b"\xff\0"))

    class Scanned(BaseModel):
        model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
        image: declared

    assert read_back(Scanned(image=b"\xff\0")).image == b"\xff\0"
