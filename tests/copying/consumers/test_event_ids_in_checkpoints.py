"""A translated checkpoint keeps the id of its event, so its listener still notices another log."""

import pytest

from tests.support.copying import events
from tests.support.listening import Seen, listen, run_for
from trio_extreme import ALL, CheckpointError, Filter, MemoryCheckpoints, NewEvent, open_admin
from trio_extreme.copying import move_checkpoints

pytestmark = pytest.mark.node_options(projections=True)

SOURCES = {"order-1": None, "$ce-order": None, ALL: Filter.by_stream("order-")}

each_stream = pytest.mark.parametrize("stream", SOURCES)


async def run(conn, stream, store):
    await run_for(listen(conn, seen := Seen(), stream, checkpoints=store, name="it", filter=SOURCES[stream]), 3)
    return len(seen.checkpoints)


@each_stream
async def test_the_id_is_kept_at_its_new_place(servers, stream):
    store = MemoryCheckpoints()
    await servers.old.append("order-1", [NewEvent("x", bytes(9000)), *(kept := events(*"ab"))])
    await servers.old_node.wait_for_projections()
    # The links of the source get an origin that those of the target lack.
    async with open_admin(servers.old_node.settings, connect=servers.old_node.connect) as admin:
        await admin.reset_projection("$by_category")
    await servers.old_node.wait_for_projections()
    assert await run(servers.old, stream, store) == 3
    await servers.cut_over(filter=Filter.by_type(regex="[^x]"))
    (text,) = (await move_checkpoints(servers.old, servers.new, store, ["it"])).values()
    assert str(kept[-1].id) in text
    with pytest.raises(CheckpointError):
        await run(servers.old, stream, store)
    await servers.new.append("order-1", events("c"))
    assert await run(servers.new, stream, store) == 1


async def test_a_checkpoint_of_a_third_server_is_rejected(servers, third):
    store = MemoryCheckpoints()
    for conn in servers.old, third:
        await conn.append("order-1", events(*"ab"))
    await run(third, "order-1", store)
    stored = await store.load("it")
    await servers.cut_over()
    with pytest.raises(CheckpointError, match="the source has another event at 1"):
        await move_checkpoints(servers.old, servers.new, store, ["it"])
    assert await store.load("it") == stored


async def test_the_id_is_kept_if_the_event_is_truncated(servers, third):
    store = MemoryCheckpoints()
    await servers.old.append("order-1", events(*"ab"))
    await run(servers.old, "order-1", store)
    await servers.old.append("order-1", events("c"))
    await servers.old.update_metadata("order-1", truncate_before=2)
    await servers.cut_over()
    await move_checkpoints(servers.old, servers.new, store, ["it"])
    await third.append("order-1", events(*"def"))
    with pytest.raises(CheckpointError, match="another event"):
        await run(third, "order-1", store)
    assert await run(servers.new, "order-1", store) == 1
