"""A listener also stops after the reset of a projection whose events are no links."""

import pytest
import trio

from tests.sessions.steps import always_both_protocols
from tests.support.listening import listen
from tests.support.projection_resets import remove_event_ref, run_to_end, stops
from trio_extreme import MemoryCheckpoints, NewEvent, SqliteCheckpoints, open_admin, run_listeners
from trio_extreme.embedded import run_inline

QUERY = "fromCategory('order').when({Placed: (s, e) => { emit('sold', 'Sold', {}); }})"
WRITERS = {"sold": "sales", "$category-order": "$stream_by_category"}

pytestmark = [always_both_protocols, pytest.mark.node_options(projections=True)]

each_stream = pytest.mark.parametrize("stream", WRITERS)


@pytest.fixture
async def reset(node, conn):
    """Place three orders, and return a function that resets the projection of a stream."""

    async def reset_writer(stream):
        await admin.reset_projection(WRITERS[stream])
        await node.wait_for_projections()

    async with open_admin(node.settings, connect=node.connect) as admin:
        await admin.create_projection("sales", QUERY, emit=True)
        for order in range(3):
            await conn.append(f"order-{order}", NewEvent.json("Placed", {}))
        await node.wait_for_projections()
        yield reset_writer


@each_stream
async def test_a_reset_stops_a_running_listener(conn, reset, seen, stream):
    with stops("was reset"):
        async with run_listeners(listener := listen(conn, seen, stream)):
            await listener.catch_up()
            await reset(stream)
            await trio.sleep(5)
    assert seen.checkpoints == [0, 1, 2]


@each_stream
@pytest.mark.parametrize("has_event_ref", [True, False])
async def test_a_reset_stops_each_start_until_the_rebuild(conn, reset, seen, path, *, stream, has_event_ref):
    async def clear(db):
        seen.checkpoints.clear()

    await run_to_end(conn, seen, store := SqliteCheckpoints(path, run_sync=run_inline), stream)
    if not has_event_ref:
        async with store.hold(stream):
            await remove_event_ref(store, stream)
    await reset(stream)
    for _ in range(2):
        with stops("reset"):
            await run_to_end(conn, seen, store, stream)
    assert seen.checkpoints == [0, 1, 2]
    await listen(conn, seen, stream, checkpoints=store).rebuild(clear)
    await run_to_end(conn, seen, store, stream)
    assert seen.checkpoints == [3, 4, 5]


@each_stream
async def test_a_checkpoint_without_an_origin_continues_after_an_earlier_reset(conn, node, reset, seen, stream):
    """Release 0.15 stored the id of an emitted event, but not its projection."""
    await reset(stream)
    store = MemoryCheckpoints()
    await store.store(stream, f"5@{stream};5={(await conn.read_event(stream, 5)).id}")
    await conn.append("order-3", NewEvent.json("Placed", {}))
    await node.wait_for_projections()
    await run_to_end(conn, seen, store, stream)
    assert seen.checkpoints == [6]


async def test_events_that_have_inherited_the_metadata_stop_nothing(conn, seen, store):
    for version in ("7:-1:1:4", "8:-1:1:4", "7:-1:1:4", "7:3:4:4"):
        await conn.append("invoices", NewEvent.json("Billed", {}, {"$v": version}))
        await run_to_end(conn, seen, store, "invoices")
    assert seen.checkpoints == [0, 1, 2, 3]


async def test_a_truncation_of_handled_events_is_no_reset(conn, node, reset, seen, store):
    await run_to_end(conn, seen, store, "sold")
    await remove_event_ref(store, "sold")
    await conn.update_metadata("sold", truncate_before=3)
    await conn.append("order-3", NewEvent.json("Placed", {}))
    await node.wait_for_projections()
    await run_to_end(conn, seen, store, "sold")
    assert seen.checkpoints == [0, 1, 2, 3]
