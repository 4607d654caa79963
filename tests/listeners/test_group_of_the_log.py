"""The listener for a group on `$all`."""

import pytest

from tests.behaviours.consuming import read_numbers
from tests.support.listening import run_for
from trio_extreme import ALL, START, Filter, GroupListener, NewEvent, Park, PersistentSettings, open_admin

pytestmark = pytest.mark.versions("26.1")

PARKED = "$persistentsubscription-$all::g-parked"


async def test_a_bad_event_is_parked_and_can_be_replayed(node, conn):
    handled, broken = [], {"order-2"}

    async def handle(event):
        if event.stream in broken:
            raise KeyError
        handled.append(event.stream)

    for stream in ("order-1", "people", "order-2", "order-3"):
        await conn.append(stream, NewEvent("Placed"))
    await conn.create_persistent(ALL, "g", PersistentSettings(start_from=START), filter=Filter.by_stream("order-"))
    listener = GroupListener(conn, ALL, "g", handle)
    await run_for(listener)
    assert handled == ["order-1", "order-3"]
    broken.clear()
    async with open_admin(node.settings, connect=node.connect) as admin:
        await admin.replay_parked(ALL, "g")
    await run_for(listener)
    assert handled == ["order-1", "order-3", "order-2"]


class Failing:
    """A handler that fails for orders and links. It stops failing at last, so that no test runs for ever."""

    def __init__(self):
        self.failures = 0

    async def __call__(self, event):
        if event.type in ("Placed", "$>") and self.failures < 10:
            self.failures += 1
            raise KeyError


@pytest.mark.parametrize(("park", "stream"), [(Park(), PARKED), (Park("bad"), "bad")])
@pytest.mark.parametrize("resolve", [False, True])
async def test_parking_does_not_feed_the_group(conn, park, stream, resolve):
    await conn.create_persistent(ALL, "g", PersistentSettings(resolve_link_tos=resolve))
    await conn.append("orders", NewEvent("Placed"))
    await run_for(GroupListener(conn, ALL, "g", Failing(), on_error=park))
    assert await read_numbers(conn, stream) == [0]


async def test_two_groups_do_not_park_each_others_links(conn):
    for group in ("g", "h"):
        await conn.create_persistent(ALL, group)
    await conn.append("orders", NewEvent("Placed"))
    for group in ("h", "g"):
        await run_for(GroupListener(conn, ALL, group, Failing(), on_error=Park()))
    assert await read_numbers(conn, PARKED) == [0]
