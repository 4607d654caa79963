"""Many live subscriptions to one stream download its last event about as often as one does."""

import gc

import pytest
import trio

from tests.reading.outages import GAP, Route, both_protocols, open_server, received
from trio_extreme import NewEvent

pytestmark = pytest.mark.usefixtures("autojump_clock")

SIZE = 200_000
VIEWERS = 100


@both_protocols
@pytest.mark.parametrize("spacing", [0, 0.05], ids=["at once", "one by one"])
async def test_viewers_share_the_last_event_on_entry_and_after_a_reconnect(version, spacing):
    async def view():
        async with conn.subscribe_live("board") as events:
            results.append(await received(events, 30))

    results = []
    async with open_server(version) as (node, admin), (route := Route(node)).open() as conn:
        await admin.append("board", NewEvent("Published", bytes(SIZE)))
        async with trio.open_nursery() as nursery:
            for _ in range(VIEWERS):
                nursery.start_soon(view)
                await trio.sleep(spacing)
            await trio.sleep(1)
            assert conn.statistics().bytes_received // SIZE == 1
            async with route.down():
                pass
            await trio.sleep(10)
            assert conn.statistics().bytes_received // SIZE == 2
            await admin.append("board", NewEvent("Published"))
        assert results == [[1]] * VIEWERS
        await trio.sleep(1)
        gc.collect()
        assert not conn._engine.shared_reads


@both_protocols
async def test_each_viewer_learns_of_a_restore(version):
    async def view():
        async with conn.subscribe_live("board") as events:
            results.append(await received(events, 30))

    results = []
    async with open_server(version) as (old, before), open_server(version) as (new, after):
        await before.append("board", NewEvent("Lost"))
        await after.append("board", [NewEvent("New"), NewEvent("New")])
        async with (route := Route(old)).open() as conn, trio.open_nursery() as nursery:
            for _ in range(VIEWERS):
                nursery.start_soon(view)
            await trio.sleep(1)
            await route.lead_to(new)
    assert results == [[GAP]] * VIEWERS
