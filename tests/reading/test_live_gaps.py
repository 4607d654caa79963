"""A live subscription reports a gap where the server skips events that cannot be read, and nowhere else."""

from datetime import timedelta

import pytest
import trio

from tests.support.grpc_nodes import KATE, open_over_grpc
from tests.support.helpers import new_events
from tests.support.listening import Seen, running
from tests.support.scavenged import before_reads
from trio_extreme import (
    ANY,
    FanoutListener,
    NewEvent,
    Reconnected,
    StreamDeleted,
    StreamMetadata,
    StreamMissing,
)

pytestmark = pytest.mark.versions("5.0", "26.1")

GAP = Reconnected(gap_possible=True)

over_grpc = pytest.mark.parametrize("version", ["26.1"])


async def received(events):
    """Return the numbers and gaps that arrive within a few seconds."""
    items = []
    with trio.move_on_after(3):
        async for item in events.with_notices():
            if not isinstance(item, StreamMissing):
                items.append(item if item == GAP else item.checkpoint)  # noqa: PERF401 - the deadline ends the loop
    return items


async def soft_delete(conn):
    await conn.append("prices", new_events(1))
    await conn.delete_stream("prices", expected=ANY)


@over_grpc
@pytest.mark.parametrize("stored", [0, 3])
async def test_a_large_append_to_a_stream_with_max_count(conn, stored, caplog):
    async def note_gap():
        await trio.lowlevel.checkpoint()
        seen.checkpoints.append(GAP)

    seen = Seen()
    await conn.set_metadata("prices", StreamMetadata(max_count=10))
    await conn.append("prices", new_events(stored))
    async with (
        conn.subscribe_live("prices") as events,
        conn.subscribe_live("prices") as without_notices,
        running(FanoutListener(conn, "prices", seen, gap=note_gap)),
    ):
        await conn.append("prices", new_events(100 - stored))
        assert await received(events) == seen.checkpoints == [GAP, *range(90, 100)]
        await conn.append("prices", new_events(30))
        assert await received(events) == list(range(100, 130))
        assert (await anext(without_notices)).number == 90
    assert caplog.text.count("events may be missing") == 2


@pytest.mark.parametrize("is_deleted_first", [False, True])
@pytest.mark.parametrize("skipped", [range(0), range(2), range(1, 4, 2), range(1), range(2, 3)])
async def test_the_skipped_events_of_an_append_that_recreates_the_stream_are_read(
    node, conn, is_deleted_first, skipped
):
    node.faults.delay_recreation(skipped=skipped)
    await (soft_delete(conn) if is_deleted_first else conn.append("prices", new_events(1)))
    async with conn.subscribe_live("prices") as events:
        if not is_deleted_first:
            await conn.delete_stream("prices", expected=ANY)
        await conn.append("prices", new_events(5))
        assert await received(events) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("limits", [{}, {"max_count": 1}, {"truncate_before": 3}, {"max_age": timedelta(seconds=1)}])
async def test_an_ordinary_start_is_no_gap(conn, limits):
    await conn.append("prices", new_events(3))
    await conn.set_metadata("prices", StreamMetadata(**limits))
    await trio.sleep(2)
    async with conn.subscribe_live("prices") as events, conn.subscribe_live("new") as new:
        await conn.append("prices", new_events(2))
        await conn.append("new", new_events(2))
        assert (await received(events), await received(new)) == ([3, 4], [0, 1])


@pytest.mark.parametrize("version", ["23.10"])
async def test_the_first_event_of_a_stream_in_memory_is_no_gap(conn):
    await conn.append("$mem-state", new_events(3))
    async with conn.subscribe_live("$mem-state") as events:
        await conn.append("$mem-state", new_events(1))
        assert await received(events) == [3]


@pytest.mark.parametrize("resolve_links", [False, True])
async def test_links_and_deleted_targets_are_no_gap(conn, resolve_links):
    await soft_delete(conn)
    await conn.append("people", new_events(10))
    targets = [b"5@people", b"0@prices", b"7@nowhere", b"9@people"]
    async with conn.subscribe_live("links", resolve_links=resolve_links) as events:
        for number, target in enumerate(targets):
            await conn.append("links", NewEvent("$>", target))
            assert await received(events) == [number]
        await conn.append("links", [NewEvent("$>", target) for target in targets])
        assert await received(events) == [4, 5, 6, 7]


@pytest.mark.parametrize("stored", [0, 1])
async def test_a_tombstone_is_no_gap(conn, stored, caplog):
    await conn.append("prices", new_events(stored))
    async with conn.subscribe_live("prices") as events:
        await conn.delete_stream("prices", expected=ANY, hard=True)
        with pytest.raises(StreamDeleted):
            await anext(events)
    assert caplog.text == ""


@over_grpc
@pytest.mark.parametrize("stored", [0, 1])
async def test_a_jump_at_a_replaced_call_is_reported_once(node, conn, stored):
    async def append(options):
        if options.HasField("subscription"):
            await conn.append("prices", new_events(5 - stored))

    await conn.set_metadata("prices", StreamMetadata(max_count=1))
    await conn.append("prices", new_events(stored))
    async with conn.subscribe_live("prices") as events:
        await trio.sleep(2)
        before_reads(node, append)
        node.faults.reset_call("Streams/Read")
        assert await received(events) == [GAP, 4]


async def test_a_user_who_may_not_read_the_metadata_is_told_of_a_possible_gap(autojump_clock):
    async with open_over_grpc() as (_, conn):
        await soft_delete(conn)
        settings = b'{"$userStreamAcl": {"$r": "$all", "$mr": "$admins"}}'
        await conn.append("$settings", NewEvent("Settings", settings))
        async with conn.subscribe_live("prices", credentials=KATE) as events:
            await conn.append("prices", new_events(1))
            assert await received(events) == [GAP, 1]
