"""A server that pushes events faster than they are consumed."""

import pytest
import trio

from tests.support.helpers import new_events

EVENTS = 100_000
APPEND = 5000
BODY = 2e-6
"""Seconds that the consumer needs for an event. Only this advances the clock, so no machine is too slow."""


@pytest.mark.long
async def test_a_flood_of_small_events_loses_none(conn, autojump_clock):
    """Thousands of events arrive at a time. The subscription reads those for which its buffer has no room."""
    numbers = []

    async with conn.subscribe_live("s") as events, trio.open_nursery() as nursery:
        for _ in range(EVENTS // APPEND):
            nursery.start_soon(conn.append, "s", new_events(APPEND))
        with trio.fail_after(60):
            async for event in events:
                autojump_clock.jump(BODY)
                numbers.append(event.number)
                if len(numbers) == EVENTS:
                    break
    assert numbers == list(range(EVENTS))
