"""Each call that takes the class of an event also takes a `type` alias, and most take a union."""

from dataclasses import dataclass
from typing import Annotated, Literal

import pytest
from pydantic import AfterValidator, BaseModel, Discriminator, Field, Tag

from trio_extreme import EventTypes, Handlers, InvalidArgument, aio, blocking
from trio_extreme.testing import recorded


@dataclass
class Paid:
    cents: int


@dataclass
class Refunded:
    reason: str


@dataclass
class Range[T]:
    low: T


class Envelope[T](BaseModel):
    content: T


type Payment = Paid | Refunded
type Same[T] = T
type PaidOr[Other = Refunded] = Paid | Other
type Swapped[A, B] = B | A
type Described[T] = Annotated[Paid | T, "all events of a payment", {"unhashable": True}]
type Sent[T] = Envelope[T]
type Endless = Paid | Endless
type Only = Paid

each_form = pytest.mark.parametrize(
    "form",
    [
        Paid | Refunded,
        Payment,
        Payment | Paid,
        Same[Payment],
        PaidOr,
        PaidOr[Same[Refunded]],
        Swapped[Refunded, Paid],
        Described[Refunded],
        Annotated[Payment, Field(discriminator="kind")],
        Annotated[Annotated[Paid, Tag("a")] | Annotated[Refunded, Tag("b")], Discriminator(type)],
    ],
)
BODIES = [Paid(5), Refunded("late")]
EVENTS = [recorded("Paid", {"cents": 5}), recorded("Refunded", {"reason": "late"})]


@each_form
def test_event_types_have_each_class(form):
    added = EventTypes()
    added.add(form)
    for types in EventTypes(form), EventTypes(form, Only), added:
        assert list(map(types.decode, EVENTS)) == BODIES
        assert types.names(form) == ("Paid", "Refunded")


@each_form
@pytest.mark.parametrize("types", [None, EventTypes(Payment)])
async def test_a_handler_gets_each_class(form, types):
    handlers, bodies = Handlers(types), []

    @handlers.on(form, "Noted")
    async def handle(event):
        bodies.append(event.body)

    for event in EVENTS:
        await handlers(event)
    assert (bodies, repr(handlers)) == (BODIES, "<Handlers of Paid, Refunded, Noted>")


@pytest.mark.parametrize("api", [aio, blocking])
def test_the_other_apis_take_an_alias_with_its_older_names(api):
    async def awaited(event): ...

    types = EventTypes(Refunded)
    types.add(Only, name="Paid.v2", older={"Paid": None})
    handlers = api.Handlers(types)
    handlers.on(Payment)(awaited if api is aio else lambda _: None)
    assert "Paid.v2, Paid, Refunded" in repr(handlers)


async def test_an_alias_of_one_class_stands_for_it():
    assert EVENTS[0].parse(Only) == EVENTS[0].parse(Annotated[Paid, "text"]) == Paid(5)
    assert type(recorded("Sent", {"content": {"cents": 5}}).parse(Sent[Paid]).content) is Paid
    handlers = Handlers()

    @handlers.on(Only, type="paid")
    async def handle(event):
        return event.body

    assert await handlers(recorded("paid", {"cents": 5})) == Paid(5)


@pytest.mark.parametrize(
    ("call", "complaint"),
    [
        (lambda: EVENTS[0].parse(Payment), r"not the union Payment; .*EventTypes\(…\)\.decode"),
        (lambda: EventTypes().add(Payment, name="paid"), "not the union Payment; add each class"),
        (lambda: EventTypes().add(Payment, older={"Old": None}), "not the union Payment; add each class"),
        (lambda: Handlers().on(Payment, type="paid"), "names the events of one class"),
        (lambda: Handlers(EventTypes(Paid)).on(Payment), "Refunded is not among the classes"),
        (lambda: Handlers().on(Paid | None), "a dataclass or a pydantic model, not NoneType"),
        (lambda: Handlers().on(Literal["Paid"]), r"types must be a class, not typing\.Literal"),
        (lambda: EventTypes(list[Paid]), r"classes must be a class, not list\["),
        (lambda: EventTypes(Swapped), "the type parameter B needs an argument"),
        (lambda: EventTypes(Endless), "the alias Endless is a member of itself"),
        (lambda: EventTypes(Range[int]), "declare an event class with a field of this type"),
        (lambda: EventTypes(Annotated[Paid, AfterValidator(print)]), "AfterValidator in .* would have no effect"),
    ],
)
def test_a_type_that_names_no_usable_class_is_refused(call, complaint):
    with pytest.raises(InvalidArgument, match=complaint):
        call()
