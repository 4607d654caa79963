"""Follows the advice of the guide to persistent subscriptions."""

import pytest
import trio

from tests.support.helpers import new_events
from trio_extreme import START, GroupListener, PersistentSettings


async def numbers_after_five_seconds(conn, stream, group, **options):
    async def handle(event):
        numbers.append(event.number)

    numbers = []
    await conn.ensure_persistent(stream, group, PersistentSettings(start_from=START, max_retry_count=3))
    with trio.move_on_after(5):
        await GroupListener(conn, stream, group, handle, **options).run()
    return numbers


@pytest.mark.parametrize(("event_store_options", "expected"), [({}, []), ({"projections": True}, [0, 1])])
async def test_a_group_on_a_category_needs_projections(event_store_connection, autojump_clock, expected):
    await event_store_connection.append("order-1", new_events(2))
    assert await numbers_after_five_seconds(event_store_connection, "$ce-order", "mail") == expected


@pytest.mark.parametrize("event_store_options", [{"version": "4.1.1"}, {"version": "26.1"}])
async def test_a_larger_in_flight_makes_up_for_a_distant_server(event_store, event_store_connection, autojump_clock):
    """With so few retries, the listener does not enlarge its window by itself."""
    conn = event_store_connection
    await conn.append("orders", new_events(300))
    event_store.faults.delay(0.1)
    assert 0 < len(await numbers_after_five_seconds(conn, "orders", "default")) <= 100
    assert await numbers_after_five_seconds(conn, "orders", "raised", in_flight=150) == list(range(300))
