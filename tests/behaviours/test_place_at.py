"""`place_at`, with the times that the server has given the events."""

from datetime import UTC, datetime, timedelta, timezone

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.server import unique
from trio_extreme import ALL, ANY, StreamDeleted, StreamMetadata

pytestmark = pytest.mark.server
MOMENT = timedelta(microseconds=1)
LONG_AGO = datetime(2000, 1, 1, tzinfo=UTC)
FAR_AHEAD = datetime(3000, 1, 1, tzinfo=UTC)


@pytest.fixture
async def times(conn):
    """The times of the five events of the stream "people", which all differ."""
    found = []
    while len(found) < 5:
        written = await conn.append(unique("people"), new_events(1))
        found.append((await conn.read_event(unique("people"), written.last)).created)
        while datetime.now(UTC) - found[-1] < MOMENT * 1000:  # noqa: ASYNC110 - the node has the real time of day
            await trio.sleep(0.02)
    assert len(set(found)) == len(found)
    return found


async def numbers_in_log(conn, start):
    return [event.number async for event in conn.read_all(start=start) if event.stream == unique("people")]


async def test_a_time_leads_to_the_first_event_that_is_not_older(conn, times):
    for number, time in enumerate(times):
        assert await conn.place_at(unique("people"), time) == number
        assert await conn.place_at(unique("people"), time + MOMENT) == number + 1
    assert await conn.place_at(unique("people"), LONG_AGO) == 0
    assert await conn.place_at(unique("people"), times[2].astimezone(timezone(timedelta(hours=9)))) == 2


async def test_a_time_in_the_log_leads_to_a_position(conn, times):
    assert await numbers_in_log(conn, await conn.place_at(ALL, times[2])) == [2, 3, 4]
    assert await numbers_in_log(conn, await conn.place_at(ALL, times[2] + MOMENT)) == [3, 4]


async def test_if_no_event_is_that_new_only_later_events_follow(conn, times):
    number = await conn.place_at(unique("people"), FAR_AHEAD)
    position = await conn.place_at(ALL, FAR_AHEAD)
    assert await numbers_in_log(conn, position) == []
    await conn.append(unique("people"), new_events(2))
    assert number == 5
    assert await numbers_in_log(conn, position) == [5, 6]


async def test_truncated_events_are_passed(conn, times):
    await conn.set_metadata(unique("people"), StreamMetadata(truncate_before=3))
    assert [await conn.place_at(unique("people"), time) for time in times] == [3, 3, 3, 3, 4]


async def test_a_missing_stream_begins_at_0(conn):
    assert await conn.place_at(unique("people"), FAR_AHEAD) == 0


async def test_a_hard_deleted_stream_raises(conn, times):
    await conn.delete_stream(unique("people"), expected=ANY, hard=True)
    with pytest.raises(StreamDeleted):
        await conn.place_at(unique("people"), LONG_AGO)
