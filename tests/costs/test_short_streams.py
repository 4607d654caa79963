"""The round trips to Event Store for a short stream, with and without `first_page_size`."""

from dataclasses import dataclass

import pytest

from tests.support.link_reads import fill, over_link, read, round_trips
from trio_extreme import Aggregates, EventTypes, NewEvent

pytestmark = [pytest.mark.usefixtures("autojump_clock"), pytest.mark.versions("23.10")]


@dataclass
class Noted:
    text: str


@pytest.mark.parametrize(("options", "expected"), [({}, (3, 3, 4)), ({"first_page_size": 128}, (1, 1, 2))])
async def test_one_read_a_hundred_reads_and_a_command(node, conn, options, expected):
    async def read_whole():
        assert await read(linked, "short") == 100

    await conn.append("short", [NewEvent.json("Noted", {"text": "x" * 300}) for _ in range(100)])
    async with over_link(node, **options) as (linked, _):
        one = await round_trips(1, read_whole)
        # A new connection requests only a few first pages at a time, until it has seen their size.
        await round_trips(10, read_whole)
        hundred = await round_trips(100, read_whole)
        notes = Aggregates(linked, EventTypes(Noted), initial=lambda: 0, evolve=lambda count, _: count + 1)
        command = await round_trips(1, lambda: notes.decide("short", lambda _: [Noted("y")]))
    assert (one, hundred, command) == expected


@pytest.mark.parametrize("backwards", [False, True])
@pytest.mark.parametrize(("events", "expected"), [(128, 1), (129, 2)])
async def test_a_stream_that_just_fits_takes_one_round_trip(node, conn, events, expected, backwards):
    await fill(conn, "short", events, 100)
    async with over_link(node, first_page_size=128) as (linked, _):
        assert await round_trips(1, lambda: read(linked, "short", backwards=backwards)) == expected


async def test_a_new_connection_requests_as_many_first_pages_at_once_as_by_default(node, conn):
    await fill(conn, "short", 100, 100)
    async with over_link(node, first_page_size=128) as (linked, _):
        assert await round_trips(8, lambda: read(linked, "short")) == 1
