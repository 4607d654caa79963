"""A server that pushes events faster than they are consumed."""

import pytest
import trio

from tests.support.answers import confirm, pushed
from tests.support.peer import Peer, open_to

EVENTS = 100_000
BODY = 2e-6
"""Seconds that the consumer needs for an event. Only this advances the clock, so no machine is too slow."""


@pytest.mark.long
async def test_a_flood_of_small_events_loses_none(autojump_clock):
    """Thousands of events arrive each time the consumer yields to the scheduler."""
    peer = Peer()
    numbers = []

    async def flood():
        request = await confirm(peer)
        peer.send_bytes(pushed(request, *range(EVENTS)))

    async with open_to(peer) as conn, trio.open_nursery() as nursery:
        nursery.start_soon(flood)
        async with conn.subscribe_live("s") as events:
            async for event in events:
                autojump_clock.jump(BODY)
                numbers.append(event.number)
                if len(numbers) == EVENTS:
                    break
    assert numbers == list(range(EVENTS))
