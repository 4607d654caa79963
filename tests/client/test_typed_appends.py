"""A typed event is read back with the values that were written, or is refused, however it is written."""

import pytest
from pydantic import BaseModel, field_validator

from trio_extreme import Aggregates, EventTypes, InvalidArgument, NewEvent

pytestmark = pytest.mark.versions("4.1.1", "26.1")


class Paid(BaseModel):
    amount: int

    @field_validator("amount")
    @classmethod
    def to_cents(cls, euros):
        return euros * 100


class Named(BaseModel):
    name: str

    @field_validator("name")
    @classmethod
    def strip(cls, name):
        return name.strip()


TYPES = EventTypes(Paid, Named)


async def test_a_validator_may_normalize_a_value_but_not_convert_it(conn):
    bodies = Aggregates(conn, TYPES, initial=list, evolve=lambda seen, body: [*seen, body])
    for write in (
        lambda body: conn.append("s", NewEvent.of(body)),
        lambda body: conn.append("s", TYPES.encode(body)),
        lambda body: bodies.decide("s", lambda _: [body]),
    ):
        with pytest.raises(InvalidArgument, match=r"Paid\.amount comes back as another value.*not in a validator"):
            await write(Paid(amount=12))
        await write(Named(name=" ana "))
    assert [TYPES.decode(event) async for event in conn.read_stream("s")] == [Named(name="ana")] * 3
