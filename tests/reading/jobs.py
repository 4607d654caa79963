"""A persistent subscription with jobs, for the tests of consumers that fail."""

import pytest
import trio

from tests.support.helpers import new_events
from trio_extreme import START, PersistentSettings

JOBS, BAD = 12, 3


@pytest.fixture
async def conn(conn, autojump_clock):
    """A connection to a node that has the jobs and their group."""
    await conn.append("jobs", new_events(JOBS))
    await conn.create_persistent("jobs", "g", PersistentSettings(start_from=START))
    return conn


async def remaining(conn):
    """Return the numbers of the events that the next consumer gets."""
    numbers = set()
    with trio.move_on_after(5):
        async with conn.subscribe_persistent("jobs", "g", in_flight=JOBS) as events:
            async for event in events:
                numbers.add(event.number)
    return numbers
