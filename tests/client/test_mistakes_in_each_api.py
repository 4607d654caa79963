"""Typed events, filters and bulk loads give the right result or raise, in each API."""

import traceback
from dataclasses import dataclass, field
from decimal import Decimal
from itertools import groupby
from typing import Annotated

import pytest
from pydantic import AliasChoices, BeforeValidator, Field, PlainSerializer

from tests.bridge.conftest import server, settings
from tests.support.apis import each_api
from tests.support.bridge_apis import in_face, opened
from trio_extreme import EventTypes, Filter, InvalidArgument, NewAppend, NewEvent, UnreadableEvent

__all__ = ["server", "settings"]

pytestmark = [each_api, pytest.mark.versions("4.1.1", "26.1")]

EMAIL = "ana@example.com"


def histories(face, conn, types):
    return face.module.Aggregates(conn, types, initial=list, evolve=lambda seen, event: [*seen, event])


@in_face
async def test_a_camel_case_key_raises_and_the_remedy_reads_both_spellings(face, settings):
    @dataclass
    class Sold:
        discount_cents: int = 0

    @dataclass
    class Fixed:
        discount_cents: Annotated[int, Field(validation_alias=AliasChoices("discount_cents", "discountCents"))] = 0

    fixed = EventTypes()
    fixed.add(Fixed, name="Sold")
    async with opened(face, settings) as conn:
        await face.do(conn.append("s", [NewEvent.of(Sold(1)) for _ in range(150)]))
        await face.do(conn.append("s", NewEvent.json("Sold", {"discountCents": 50})))
        with pytest.raises(UnreadableEvent, match=r"event 150 .*AliasChoices\('discount_cents', 'discountCents'\)"):
            await face.do(histories(face, conn, EventTypes(Sold)).load("s"))
        result = await face.do(histories(face, conn, fixed).decide("s", lambda _: [Fixed(2)]))
        assert [event.discount_cents for event in result.state] == [1] * 150 + [50, 2]
        assert (await face.do(conn.read_event("s", 151))).parse(Sold) == Sold(2)


@in_face
async def test_a_decimal_that_would_lose_digits_raises(face, settings):
    @dataclass
    class Sent:
        amount: Annotated[Decimal, BeforeValidator(lambda value: value)]

    async with opened(face, settings) as conn:
        await face.do(conn.append("s", NewEvent("Sent", b'{"amount": 12.123456789012345678}', is_json=True)))
        with pytest.raises(UnreadableEvent, match="would lose digits"):
            await face.do(histories(face, conn, EventTypes(Sent)).load("s"))


@in_face
async def test_a_rejection_that_would_be_read_as_an_approval_is_not_stored(face, settings):
    @dataclass
    class Approved:
        by: str

    @dataclass
    class Rejected:
        by: str

    @dataclass
    class Reviewed:
        outcome: Approved | Rejected

    rejection = Reviewed(Rejected("ana"))
    async with opened(face, settings) as conn:
        with pytest.raises(InvalidArgument, match=r"Reviewed\.outcome .* another member of the union"):
            await face.do(conn.append("s", NewEvent.of(rejection)))
        reviews = histories(face, conn, EventTypes(Reviewed))
        with pytest.raises(InvalidArgument, match="another member of the union"):
            await face.do(reviews.decide("s", lambda _: [rejection]))
        assert (await face.do(reviews.load("s")))[0] == []


@in_face
async def test_a_fee_keeps_the_rate_of_its_day(face, settings):
    @dataclass
    class Charged:
        amount: int
        fee: int = field(init=False)

        def __post_init__(self):
            self.fee = self.amount * percent // 100

    percent = 2
    async with opened(face, settings) as conn:
        charges = histories(face, conn, EventTypes(Charged))
        await face.do(charges.decide("s", lambda _: [Charged(1000)]))
        percent = 5
        result = await face.do(charges.decide("s", lambda _: [Charged(1000)]))
        assert [event.fee for event in result.state] == [20, 50]


@in_face
async def test_a_traceback_shows_no_data(face, settings):
    @dataclass
    class Registered:
        age: int
        code: Annotated[str, PlainSerializer(lambda text: str(int(text)))] = "1"

    types = EventTypes()
    types.add(Registered, older={"Old": lambda old: {"age": int(old["email"])}})
    async with opened(face, settings) as conn:
        people = histories(face, conn, types)
        for name in "Registered", "Old":
            await face.do(conn.append(name, NewEvent.json(name, {"email": EMAIL})))
        for call in [
            lambda: people.load("Registered"),
            lambda: people.load("Old"),
            lambda: people.decide("s", lambda _: [Registered(EMAIL)]),
            lambda: people.decide("s", lambda _: [Registered(1, EMAIL)]),
        ]:
            with pytest.raises((UnreadableEvent, InvalidArgument)) as caught:
                await face.do(call())
            assert EMAIL not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("version", ["26.1"])
@in_face
async def test_a_wildcard_is_refused_and_a_regular_expression_finds_an_asterisk(face, settings):
    for make in Filter.by_stream, Filter.by_type:
        with pytest.raises(InvalidArgument, match=r"not 'order-\*'.* regex="):
            make("customer-", "order-*")
    async with opened(face, settings) as conn:
        for stream in "order-1", "order-*":
            await face.do(conn.append(stream, NewEvent("Placed")))
        reader = conn.read_all(filter=Filter.by_stream(regex=r"^order-\*"))
        assert [event.stream async for event in face.each(reader)] == ["order-*"]


@in_face
async def test_appends_that_are_collected_from_groups_store_their_events(face, settings):
    def groups():
        return groupby([NewEvent(name) for name in "aabbb"], lambda event: event.type)

    async with opened(face, settings) as conn:
        for make in NewAppend, lambda name, group: NewAppend(name, [])._replace(events=group):
            results = await face.do(conn.append_many([make(name, group) for name, group in groups()]))
            assert [result.last - result.first + 1 for result in results] == [2, 3]
        for name, exhausted in list(groups()):
            for call in NewAppend, conn.append:
                with pytest.raises(InvalidArgument, match=r"call list\(group\)"):
                    await face.do(call(name, exhausted))
