"""Follows the advice of "Typed events" for consumers that need a `Decimal` as a JSON number."""

import re
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated

import pydantic
import pytest

from tests.support.pages import read_page
from trio_extreme import EventTypes, InvalidArgument, NewEvent, open_admin
from trio_extreme.embedded import open_node

(ADVICE,) = re.findall(r"`(Annotated\[Decimal, .*?)`", read_page("event-classes"))
Number = eval(ADVICE, {"Annotated": Annotated, "Decimal": Decimal, "pydantic": pydantic})  # noqa: S307 - it is our page

TOTAL = "fromStream('sales').when({$init: () => ({sum: 0}), $any: (state, sale) => { state.sum += sale.data.price; }})"


@dataclass
class Sold:
    price: Decimal


@dataclass
class SoldAsNumber:
    price: Number


class SoldAsNumberModel(pydantic.BaseModel):
    price: Number


@pytest.fixture(params=["5.0", "26.1"], ids=["tcp", "grpc"])
async def node(request, autojump_clock):
    async with open_node(port=None, version=request.param, projections=True) as opened:
        yield opened


@pytest.mark.parametrize(("kind", "stored"), [(Sold, "19.90"), (SoldAsNumber, 19.9), (SoldAsNumberModel, 19.9)])
async def test_what_an_untyped_consumer_reads(conn, kind, stored):
    sold = kind(price=Decimal("19.90"))
    await conn.append("sales", [EventTypes(kind).encode(sold), NewEvent.of(sold)])
    events = [event async for event in conn.read_stream("sales")]
    assert [event.json() for event in events] == [{"price": stored}] * 2
    # A release with the advice and one without it read each other's events.
    for reader in (Sold, SoldAsNumber):
        assert [event.parse(reader).price for event in events] == [sold.price] * 2


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "total"), [(Sold, "52.5"), (SoldAsNumber, 7.5)])
async def test_a_projection_that_adds_prices(node, conn, kind, total):
    await conn.append("sales", [NewEvent.json("Sold", {"price": 5}), NewEvent.of(kind(Decimal("2.5")), type="Sold")])
    async with open_admin(node.settings, connect=node.connect) as admin:
        await admin.create_projection("total", TOTAL)
        await node.wait_for_projections()
        assert await admin.projection_state("total") == {"sum": total}


def test_a_number_with_too_many_digits():
    types = EventTypes(SoldAsNumber)
    assert types.encode(SoldAsNumber(Decimal("9999999999999.99"))).data == b'{"price":9999999999999.99}'
    too_precise = SoldAsNumber(Decimal("0.12345678901234567891"))
    for write in types.encode, NewEvent.of:
        with pytest.raises(InvalidArgument, match="price"):
            write(too_precise)
