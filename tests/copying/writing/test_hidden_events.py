"""A copy neither loses nor repeats events because one side hides them, or has changed between two runs."""

import json

import pytest
import trio

from tests.support.copying import EAGER, consume, events, read, scavenge, types
from tests.support.other_clients import create_as_other_clients
from trio_extreme import ANY, START, CopyStopped, NewEvent, open_copier

pytestmark = pytest.mark.slow


async def delivered(conn, stream):
    return "".join(event.type for event in await consume(conn, stream, "g"))


async def test_a_merge_is_rejected_if_the_target_hides_other_events_at_the_same_numbers(servers):
    await servers.new.update_metadata("s", max_count=2)
    await servers.new.append("s", events(*"vwxyz"))
    await servers.old.append("s", events(*"ab"))
    with pytest.raises(CopyStopped, match="event 1 of stream 's' on the target is not the source's"):
        await servers.copy(merge=True)


async def test_a_merge_accepts_a_target_that_hides_the_same_events(servers):
    shared = events(*"ab")
    await servers.new.update_metadata("s", max_count=2)
    await servers.new.append("s", shared + events(*"xyz"))
    await servers.old.append("s", shared)
    await servers.copy(merge=True)
    assert await types(servers.new, "s") == "yz"


@pytest.mark.parametrize("projections", [True])
@pytest.mark.parametrize("is_placed_before", [False, True])
@pytest.mark.parametrize("waiting", ["", "de"])
async def test_a_group_does_not_repeat_links_that_the_source_hides(servers, waiting, is_placed_before):
    await servers.old.append("order-1", events(*"abc"))
    await servers.old.create_persistent("$ce-order", "g", EAGER.replace(start_from=START, resolve_link_tos=True))
    await trio.sleep(1)
    if is_placed_before:
        await servers.cut_over()
    assert await delivered(servers.old, "$ce-order") == "abc"
    await servers.old.update_metadata("$ce-order", truncate_before=3)
    await servers.old.append("order-1", events(*waiting))
    await trio.sleep(1)
    assert await servers.cut_over() == []
    assert await servers.differences() == []
    await servers.new.append("order-1", events("f"))
    assert await delivered(servers.new, "$ce-order") == waiting + "f"


@pytest.mark.parametrize("projections", [True])
async def test_a_group_on_a_deleted_stream_of_links_is_placed(servers):
    await servers.old.append("order-1", events("a"))
    await servers.old.create_persistent("$ce-order", "g", EAGER)
    await trio.sleep(1)
    await servers.old.delete_stream("$ce-order", expected=ANY)
    assert await servers.cut_over() == []


async def test_a_group_that_was_created_again_at_the_end_starts_there(servers):
    await servers.old.create_persistent("s", "g", EAGER.replace(start_from=START))
    await servers.old.append("s", events(*"ab"))
    await servers.cut_over()
    await servers.old.delete_persistent("s", "g")
    await create_as_other_clients(servers.old, "s", "g", EAGER)
    await servers.old.append("s", events("c"))
    await servers.cut_over()
    assert await servers.differences() == []
    assert await delivered(servers.new, "s") == "c"


@pytest.mark.parametrize("keeps_older_list", [False, True])
async def test_a_group_keeps_its_start_when_the_record_of_its_creation_is_scavenged(servers, keeps_older_list):
    await servers.old.create_persistent("other", "first")
    await create_as_other_clients(servers.old, "s", "g", EAGER)
    await servers.old.append("s", events(*"ab"))
    await servers.cut_over()
    for name in "xyz":
        await servers.old.create_persistent("other", name)
    if keeps_older_list:
        store = servers.old_node.store
        store.storage.remove(store.records("$persistentSubscriptionConfig")[1:2])
    else:
        await scavenge(servers.old)
    await servers.cut_over()
    assert await delivered(servers.new, "s") == "ab"


@pytest.mark.parametrize("own", [b'"webshop"', b"null", b'{"number":7}'])
async def test_origin_does_not_shadow_a_key_of_the_program(servers, own):
    metadata = b'{"origin":%s}' % own
    await servers.old.append("s", NewEvent("a", metadata=metadata))
    await servers.copy(origin=True)
    assert [event.metadata for event in await read(servers.new, "s")] == [metadata]
    assert await servers.differences() == []


async def test_a_second_migration_states_its_own_origin(servers, third):
    await servers.old.append("s", events("a"))
    await servers.copy(origin=True)
    async with open_copier(servers.new, third, origin=True) as copier:
        await copier.caught_up()
    (position,) = [event.position async for event in servers.new.read_all() if event.stream == "s"]
    (copy,) = await read(third, "s")
    assert json.loads(copy.metadata)["origin"]["position"] == str(position)
