"""Appending, to every kind of stream."""

import pytest

from tests.behaviours.consuming import read_numbers
from tests.support.helpers import new_events
from tests.support.server import unique, wait_for_recreation
from trio_extreme import ANY, NO_STREAM, STREAM_EXISTS, NewEvent, WrongExpectedVersion


@pytest.mark.server
async def test_numbers_start_at_zero_and_continue(conn):
    first, second = [await conn.append(unique("people"), new_events(2)) for _ in range(2)]
    assert (first.first, first.last, second.first, second.last) == (0, 1, 2, 3)
    assert first.position < second.position


@pytest.mark.server
async def test_numbers_continue_in_a_soft_deleted_stream(conn, soft_deleted):
    result = await conn.append(unique("people"), new_events(2))
    assert (result.first, result.last) == (3, 4)
    await wait_for_recreation()
    assert await read_numbers(conn) == [3, 4]


@pytest.mark.server
async def test_a_wrong_expected_version_writes_nothing(conn, version):
    await conn.append(unique("people"), new_events(2), expected=NO_STREAM)
    with pytest.raises(WrongExpectedVersion) as info:
        await conn.append(unique("people"), new_events(1), expected=7)
    # Servers of 3.9 do not say where the stream is.
    assert (info.value.expected, info.value.actual) == (7, None if version.startswith("3.") else 1)
    assert await read_numbers(conn) == [0, 1]


@pytest.mark.server
async def test_an_append_is_idempotent(conn):
    events = new_events(2)
    await conn.append(unique("people"), events, expected=NO_STREAM)
    for expected in (NO_STREAM, ANY):
        again = await conn.append(unique("people"), events, expected=expected)
        assert (again.first, again.last) == (0, 1)
    assert await read_numbers(conn) == [0, 1]


@pytest.mark.server
async def test_expected_accepts_constants_and_the_last_number(conn):
    await conn.append(unique("people"), new_events(1), expected=NO_STREAM)
    last = await conn.last_number(unique("people"))
    assert last == 0
    await conn.append(unique("people"), new_events(1), expected=last)
    await conn.append(unique("people"), new_events(1), expected=STREAM_EXISTS)
    async with conn.read_stream(unique("people")) as reader:
        assert [event.number async for event in reader] == [0, 1, 2]
        await conn.append(unique("people"), new_events(1), expected=reader.last_number)


@pytest.mark.server
async def test_metadata_can_be_appended_as_an_event(conn):
    await conn.append("$$" + unique("persona"), NewEvent.json("$metadata", {"$maxCount": 1}))
    await conn.append(unique("persona"), new_events(3))
    assert await read_numbers(conn, unique("persona")) == [2]


@pytest.mark.server
async def test_a_stream_name_may_have_dashes(conn):
    await conn.append(unique("people-of-the-house-1"), new_events(1))
    event = await conn.read_event(unique("people-of-the-house-1"), 0)
    assert event.stream == unique("people-of-the-house-1")
