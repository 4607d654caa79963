"""`StreamReader.last_number` as `expected=` detects an event that was appended during the read and not yielded."""

import pytest

from tests.support.helpers import new_events
from trio_extreme import ANY, WrongExpectedVersion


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
