"""A repeated cut-over moves every group on, and says if the target will not count its parked events."""

import pytest
import trio

from tests.support.copying import EAGER, consume, events, read, types
from tests.support.projecting import admin_of
from trio_extreme import ALL, START, Connection, ConsumerStrategy, Filter, NewEvent, PersistentSettings, open_connection
from trio_extreme.embedded import open_node

pytestmark = [pytest.mark.versions("26.1"), pytest.mark.node_options(projections=True)]

PINNED = EAGER.replace(
    start_from=START, resolve_link_tos=True, named_consumer_strategy=ConsumerStrategy.PINNED_BY_CORRELATION
)


@pytest.fixture
async def pair(servers):
    """The servers with a source that knows every strategy."""
    async with (
        open_node(version="23.10", port=None, projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        servers.old, servers.old_node = conn, node
        yield servers


async def count_parked(node, stream):
    async with admin_of(node) as admin:
        return (await admin.group(stream, "g")).parked


async def work(servers, stream, kinds):
    await servers.old.append("job-1", events(*kinds))
    await consume(servers.old, stream, "g", park=lambda event: event.type.isupper())


async def test_the_node_counts_parked_events_when_it_loads_a_group_that_has_a_checkpoint(servers):
    conn, node = servers.new, servers.new_node
    await conn.create_persistent("s", "g", EAGER)
    await conn.append("$persistentsubscription-s::g-parked", [NewEvent("$>", b"0@s") for _ in range(2)])
    assert await count_parked(node, "s") == 0
    await conn.update_persistent("s", "g", EAGER)
    assert await count_parked(node, "s") == 0
    await conn.append("s", events("a"))
    await consume(conn, "s", "g")
    assert await count_parked(node, "s") == 0
    await conn.update_persistent("s", "g", EAGER)
    assert await count_parked(node, "s") == 2


@pytest.mark.slow
@pytest.mark.parametrize("stream", ["job-1", "$ce-job"])
@pytest.mark.parametrize(
    "strategy",
    [pytest.param(ConsumerStrategy.ROUND_ROBIN, marks=pytest.mark.long), ConsumerStrategy.PINNED_BY_CORRELATION],
)
async def test_each_cut_over_moves_the_group_and_its_parked_events(pair, stream, strategy):
    # Without a new checkpoint, only the parked events change.
    settings = PINNED.replace(named_consumer_strategy=strategy, checkpoint_min_count=3, checkpoint_max_count=3)
    await pair.old.create_persistent(stream, "g", settings)
    for kinds, parked in (("aBc", "B"), ("D", "BD"), ("ef", "BD")):
        await work(pair, stream, kinds)
        assert await pair.cut_over() == []
        assert await types(pair.new, f"$persistentsubscription-{stream}::g-parked") == parked
        assert (await count_parked(pair.new_node, stream), await pair.differences()) == (0, [])
        assert pair.said(f"has parked events ({len(parked)}), but the target's own number will be 0")
    assert [event.type for event in await consume(pair.new, stream, "g")] == ["f"]


@pytest.mark.slow
async def test_a_group_with_a_filter_is_not_loaded_again_for_its_parked_events(servers):
    old = servers.new
    async with (
        open_node(version="26.1", port=None) as node,
        open_connection(node.connection_string, connect=node.connect) as new,
    ):
        servers.old, servers.new = old, new
        await old.create_persistent(
            ALL, "g", PersistentSettings(start_from=START, checkpoint_min_count=999), filter=Filter.by_stream("s")
        )
        await old.append("s", events(*"ab"))
        await servers.cut_over()
        await old.append("$persistentsubscription-$all::g-parked", NewEvent("$>", b"0@s"))
        changes = await new.last_number("$persistentSubscriptionConfig")
        await servers.cut_over()
        assert await new.last_number("$persistentSubscriptionConfig") == changes
        assert servers.said("has parked events (1), but the target's own number will be 0")
        assert [event.type for event in await consume(new, ALL, "g")] == ["a", "b"]


@pytest.mark.slow
async def test_a_kill_after_the_deletion_of_a_pinned_group_loses_no_parked_event(pair, monkeypatch):
    await pair.old.create_persistent("job-1", "g", PINNED)
    await work(pair, "job-1", "aB")
    await pair.cut_over()
    await work(pair, "job-1", "c")
    delete = Connection.delete_persistent

    async def delete_and_die(*arguments):
        await delete(*arguments)
        scope.cancel()

    with monkeypatch.context() as patch, trio.CancelScope() as scope:
        patch.setattr(Connection, "delete_persistent", delete_and_die)
        await pair.cut_over()
    assert await read(pair.new, "$persistentsubscription-job-1::g-parked") == []
    await work(pair, "job-1", "D")
    await pair.cut_over()
    assert (await types(pair.new, "$persistentsubscription-job-1::g-parked"), await pair.differences()) == ("BD", [])


@pytest.mark.slow
async def test_a_group_with_a_checkpoint_on_the_target_is_loaded_again_to_count_its_parked_events(pair):
    await pair.old.create_persistent("job-1", "g", EAGER.replace(start_from=START))
    await work(pair, "job-1", "aB")
    await pair.cut_over()
    await consume(pair.new, "job-1", "g")
    pair.notices.clear()
    await pair.cut_over()
    assert (await count_parked(pair.new_node, "job-1"), pair.said("own number")) == (1, False)


@pytest.mark.slow
async def test_a_pinned_group_that_is_further_on_the_target_is_not_deleted(pair):
    await pair.old.create_persistent("job-1", "g", PINNED)
    await work(pair, "job-1", "a")
    await pair.cut_over()
    await pair.new.append("job-1", events(*"bc"))
    await consume(pair.new, "job-1", "g")
    await pair.old.update_persistent("job-1", "g", PINNED.replace(max_retry_count=1))
    await pair.cut_over()
    assert pair.said("it is further on the target, where it has other settings")
    assert await consume(pair.new, "job-1", "g") == []
