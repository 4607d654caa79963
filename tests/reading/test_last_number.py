"""`StreamReader.last_number` as `expected=` detects an event that was appended during the read and not yielded."""

from contextlib import suppress

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.server import unique
from trio_extreme import ANY, NewEvent, WrongExpectedVersion


@pytest.fixture(params=["23.10", "26.1"])
def version(request):
    return request.param


@pytest.mark.parametrize("start", [None, 19])
async def test_a_backward_read_keeps_the_number_of_its_first_page(conn, start):
    await conn.append("s", new_events(20))
    reader = conn.read_stream("s", start=start, backwards=True, page_size=4)
    async for event in reader:
        if event.number == 19:
            await conn.append("s", new_events(1))
    assert reader.last_number == 19
    with pytest.raises(WrongExpectedVersion):
        await conn.append("s", new_events(1), expected=reader.last_number)


async def test_it_does_so_even_if_the_stream_is_deleted_meanwhile(conn):
    await conn.append("s", new_events(20))
    reader = conn.read_stream("s", backwards=True, page_size=4, missing_ok=True)
    async for event in reader:
        if event.number == 19:
            await conn.delete_stream("s", expected=ANY)
    assert reader.last_number == 19


async def test_a_forward_read_counts_the_new_events_that_it_yields(conn):
    await conn.append("s", new_events(20))
    reader = conn.read_stream("s", page_size=4)
    async for event in reader:
        if event.number == 0:
            await conn.append("s", new_events(1))
    assert reader.last_number == event.number == 20


@pytest.mark.server
async def test_writers_that_read_backwards_lose_no_update(conn):
    stream = unique("counter")
    await conn.append(stream, [NewEvent.json("Counted", number) for number in range(450)])

    async def count_up(events_to_read):
        async with conn.read_stream(stream, backwards=True, count=events_to_read) as reader:
            newest = await anext(reader)
        with suppress(WrongExpectedVersion):
            await conn.append(stream, NewEvent.json("Counted", newest.json() + 1), expected=reader.last_number)

    for _ in range(5):
        # With reads of different lengths, one writer appends between the steps of the other's read.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(count_up, None)
            nursery.start_soon(count_up, 1)
    counts = [event.json() async for event in conn.read_stream(stream)]
    assert len(counts) >= 455
    assert counts == list(range(len(counts)))
