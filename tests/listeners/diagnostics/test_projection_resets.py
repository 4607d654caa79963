"""After the reset of a projection, its stream has every event again. A listener on that stream stops."""

from contextlib import nullcontext

import pytest
import trio

from tests.support.listening import listen
from tests.support.projection_resets import links, remove_event_ref, run_to_end, stops
from trio_extreme import (
    MemoryCheckpoints,
    NewEvent,
    SqliteCheckpoints,
    StreamMetadata,
    run_listeners,
)
from trio_extreme.checkpoints.threads import run_inline

pytestmark = pytest.mark.node_options(projections=True)

STREAM = "$ce-order"


async def place(conn, node):
    for order in range(3):
        await conn.append(f"order-{order}", NewEvent("Placed"))
    await node.wait_for_projections()


async def reset(admin, node):
    await admin.reset_projection("$by_category")
    await node.wait_for_projections()


each_text = pytest.mark.parametrize("has_event_ref", [True, False])


@pytest.mark.parametrize("options", [{}, {"resolve_links": False, "page_size": 1}, {"concurrency": 2}])
@pytest.mark.parametrize("is_paused", [False, True])
async def test_a_reset_stops_a_running_listener(conn, node, admin, seen, *, options, is_paused):
    await place(conn, node)
    with stops("was reset"):
        async with run_listeners(listener := listen(conn, seen, STREAM, **options)):
            await admin.disable_projection("$by_category")
            await admin.enable_projection("$by_category")
            await place(conn, node)
            await listener.catch_up()
            if is_paused:
                await listener.pause()
            await reset(admin, node)
            listener.resume()
            await trio.sleep(5)
    assert sorted(seen.checkpoints) == list(range(6))


@each_text
@pytest.mark.parametrize("earlier_resets", [0, 1])
async def test_a_reset_between_two_processes_stops_each_start(
    conn, node, admin, seen, *, has_event_ref, earlier_resets
):
    await place(conn, node)
    for _ in range(earlier_resets):
        await reset(admin, node)
    await run_to_end(conn, seen, store := MemoryCheckpoints(), STREAM)
    if not has_event_ref:
        await remove_event_ref(store, STREAM)
    await reset(admin, node)
    for _ in range(2):
        with stops("reset"):
            await run_to_end(conn, seen, store, STREAM)
    assert len(seen.checkpoints) == 3


async def test_a_listener_with_side_effects_continues_at_the_new_link_to_its_last_event(conn, node, admin, seen):
    await place(conn, node)
    await run_to_end(conn, seen, store := MemoryCheckpoints(), STREAM)
    await place(conn, node)
    await reset(admin, node)
    await store.store(STREAM, f"8@{STREAM}")
    await run_to_end(conn, seen, store, STREAM)
    assert seen.checkpoints == [0, 1, 2, 9, 10, 11]


async def test_handled_links_may_be_truncated_after_an_old_reset(conn, node, admin, seen):
    await place(conn, node)
    await reset(admin, node)
    await run_to_end(conn, seen, store := MemoryCheckpoints(), STREAM)
    await conn.update_metadata(STREAM, truncate_before=6)
    await place(conn, node)
    await run_to_end(conn, seen, store, STREAM)
    assert seen.checkpoints == list(range(3, 9))


# --- a projection that is deleted and created again


@each_text
@pytest.mark.parametrize("how", ["kept", "deleted"])
async def test_another_projection_id_stops_the_listener_and_both_remedies_work(conn, seen, path, how, has_event_ref):
    async def clear(db):
        seen.checkpoints.clear()

    await conn.append("large", links(12))
    await run_to_end(conn, seen, store := SqliteCheckpoints(path, run_sync=run_inline))
    if not has_event_ref:
        async with store.hold("large"):
            await remove_event_ref(store, "large")
    if how == "deleted":
        await conn.delete_stream("large", expected=2)
    await conn.append("large", links(15))
    with stops("deleted and created again") as caught:
        await run_to_end(conn, seen, store)
    assert ("pass start=3" in str(caught.value), seen.checkpoints) == (True, [0, 1, 2])
    await listen(conn, seen, "large", checkpoints=store, start=3).rebuild(clear)
    for each in store, MemoryCheckpoints():
        await run_to_end(conn, seen, each, start=3)
    assert seen.checkpoints == [3, 4, 5] * 2


@pytest.mark.parametrize(
    ("has_event_ref", "truncate_before", "is_suspect"), [(True, 3, False), (False, 2, False), (False, 3, True)]
)
async def test_if_the_link_at_the_checkpoint_is_gone(conn, seen, has_event_ref, truncate_before, is_suspect):
    await conn.append("large", links(12))
    await run_to_end(conn, seen, store := MemoryCheckpoints())
    if not has_event_ref:
        await remove_event_ref(store, "large")
    await conn.append("large", links(12))
    await conn.set_metadata("large", StreamMetadata(max_count=3, truncate_before=truncate_before))
    with stops("seems to have been deleted and created again") if is_suspect else nullcontext():
        await run_to_end(conn, seen, store)
    assert len(seen.checkpoints) == (3 if is_suspect else 6)


# --- which links are compared


def plain():
    return NewEvent("Emitted", metadata=links(99)[0].metadata)


async def test_a_change_inside_the_first_page_stops_the_listener(conn, seen):
    await conn.append("large", links(12) + links(15))
    with stops("was deleted and created again"):
        await run_to_end(conn, seen, MemoryCheckpoints())


async def test_events_that_are_not_links_are_no_change_and_hide_none(conn, seen):
    await conn.append("large", [plain(), *links(12)])
    with stops("was deleted and created again"):
        async with run_listeners(listener := listen(conn, seen, "large", resolve_links=False)):
            for events in plain(), links(12), links(15):
                await listener.reached(await conn.append("large", events))
    assert seen.checkpoints == list(range(8))
