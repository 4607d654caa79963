"""`Aggregates.load(as_of=…)`, and `EventTypes` of a union."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Union

import pytest

from tests.support.server import unique
from trio_extreme import (
    ANY,
    NO_STREAM,
    Aggregates,
    EventNotFound,
    EventTypes,
    HistoryIncomplete,
    InvalidArgument,
    NewEvent,
    StreamMetadata,
)


@dataclass
class Paid:
    amount: int


@dataclass
class Refunded:
    amount: int


def accounts_of(conn, **options):
    return Aggregates(
        conn, EventTypes(Paid | Refunded), initial=int, evolve=lambda total, e: total + e.amount, **options
    )


@pytest.fixture
async def events(conn):
    for amount in 1, 10, 100:
        await conn.append(unique("account"), NewEvent.of(Paid(amount)))
    return [event async for event in conn.read_stream(unique("account"))]


@pytest.mark.server
async def test_the_state_as_of_a_number_leaves_the_cache_alone(conn, events):
    accounts = accounts_of(conn, cache_size=100)
    assert await accounts.load(unique("account")) == (111, 2)
    earlier = [await accounts.load(unique("account"), as_of=number) for number in (NO_STREAM, 0, 1, 2)]
    assert earlier == [(0, NO_STREAM), (1, 0), (11, 1), (111, 2)]
    assert (await accounts.decide(unique("account"), lambda total: [Refunded(-total)])).state == 0
    for stream in unique("account"), unique("nothing"):
        with pytest.raises(EventNotFound, match="has no event 4"):
            await accounts.load(stream, as_of=4)


@pytest.mark.server
async def test_the_state_as_of_a_time_includes_the_events_of_that_moment(conn, events):
    accounts, tick = accounts_of(conn), timedelta(microseconds=1)
    for moment in [event.created + offset for event in events for offset in (-tick, 0 * tick)]:
        wanted = [event for event in events if event.created <= moment]
        total = sum(event.json()["amount"] for event in wanted)
        assert await accounts.load(unique("account"), as_of=moment) == (total, len(wanted) - 1)
    assert await accounts.load(unique("nothing"), as_of=datetime.now(UTC)) == (0, NO_STREAM)


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1", "26.1"])
@pytest.mark.server
async def test_events_that_are_gone_are_not_taken_for_an_empty_state(conn, events):
    await conn.set_metadata(unique("account"), StreamMetadata(truncate_before=1))
    assert await accounts_of(conn, whole_history=False).load(unique("account"), as_of=1) == (10, 1)
    for is_whole, as_of in (True, 1), (True, 0), (False, 0):
        with pytest.raises(HistoryIncomplete):
            await accounts_of(conn, whole_history=is_whole).load(unique("account"), as_of=as_of)
    await conn.delete_stream(unique("account"), expected=ANY)
    with pytest.raises(HistoryIncomplete):
        await accounts_of(conn).load(unique("account"), as_of=events[-1].created)


@pytest.mark.server
async def test_other_values_of_as_of_are_rejected(conn):
    for wrong in -2, True, "1", datetime(2026, 1, 1):  # noqa: DTZ001 - that is the mistake
        with pytest.raises(InvalidArgument, match="as_of must be an event number, or a datetime with a time zone"):
            await accounts_of(conn).load(unique("account"), as_of=wrong)


def test_a_union_stands_for_its_members():
    for union in Paid | Refunded, Union[Paid, Refunded]:  # noqa: UP007 - the older spelling
        assert repr(EventTypes(union)) == "<EventTypes of Paid, Refunded>"
    with pytest.raises(InvalidArgument, match="NoneType"):
        EventTypes(Paid | None)
