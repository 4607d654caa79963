"""A checkpoint that names an enum member is not translated as if that were its stream."""

import pytest

from tests.support.enums import member
from trio_extreme import ANY, CheckpointError, MemoryCheckpoints, NewEvent
from trio_extreme.copying import move_checkpoints, translate_checkpoint


async def move(servers, store, text):
    await store.store("report", text)
    return (await move_checkpoints(servers.old, servers.new, store, [member("report")]))["report"]


async def test_the_old_form_is_rejected_until_it_has_the_real_name(servers):
    await servers.old.append("loans", [NewEvent("Lent"), NewEvent("Lent")])
    await servers.copy()
    store = MemoryCheckpoints()
    with pytest.raises(CheckpointError, match=r"replace Names\.MEMBER with the member's value"):
        await move(servers, store, "1@Names.MEMBER")
    assert await move(servers, store, "1@loans") == "1@loans"
    assert await translate_checkpoint(servers.old, servers.new, member("loans"), 1) == 1


@pytest.mark.parametrize("deletion", [None, "soft", "hard"])
async def test_a_stream_that_is_only_named_like_a_member_is_translated(servers, deletion):
    await servers.old.append("Orders.EU", NewEvent("Placed"))
    if deletion:
        await servers.old.delete_stream("Orders.EU", expected=ANY, hard=deletion == "hard")
    await servers.copy()
    assert await move(servers, MemoryCheckpoints(), "0@Orders.EU") == "0@Orders.EU"


async def test_a_lost_stream_with_such_a_name_starts_again(servers):
    await servers.old.append("loans", NewEvent("Lent"))
    await servers.copy()
    store = MemoryCheckpoints()
    with pytest.raises(CheckpointError, match=r"store -1@Orders\.EU"):
        await move(servers, store, "0@Orders.EU")
    assert await move(servers, store, "-1@Orders.EU") == "-1@Orders.EU"
