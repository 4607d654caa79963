"""Over gRPC, the call that replaces a subscription's broken one may get no answer."""

import pytest
import trio

from tests.behaviours.consuming import take, take_items, take_items_until
from tests.support.grpc_nodes import open_over_grpc
from tests.support.helpers import new_events
from trio_extreme import ANY, CaughtUp, NewEvent, Reconnected, StreamDeleted, StreamMetadata
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

GAP = Reconnected(gap_possible=True)


@pytest.mark.parametrize("method", ["subscribe", "subscribe_live"])
async def test_another_call_follows_and_no_event_is_lost(autojump_clock, method):
    async with open_over_grpc() as (node, conn), getattr(conn, method)("s") as events:
        with trio.fail_after(60):
            await conn.append("s", [NewEvent("first")])
            assert (await anext(events)).type == "first"
            await trio.sleep(2)
            node.faults.drop_reply(Command.SUBSCRIBE_TO_STREAM, count=2)
            node.faults.reset_call("Streams/Read")
            await trio.sleep(1)
            await conn.append("s", [NewEvent("second")])
            assert (await anext(events)).type == "second"


async def lose_the_call(node):
    """Reset the subscription's call, and delay its replacement."""
    await trio.sleep(2)
    node.faults.drop_reply(Command.SUBSCRIBE_TO_STREAM)
    node.faults.reset_call("Streams/Read")
    await trio.sleep(1)


async def truncate(conn):
    await conn.set_metadata("s", StreamMetadata(truncate_before=3), expected=ANY)


async def delete(conn):
    await conn.delete_stream("s", expected=ANY)


@pytest.mark.parametrize("remove", [truncate, delete])
@pytest.mark.parametrize(("method", "notices"), [("subscribe", []), ("subscribe_live", [GAP])])
async def test_events_that_are_removed_between_the_calls_are_a_gap_only_if_live(
    autojump_clock, remove, method, notices
):
    async with open_over_grpc() as (node, conn), getattr(conn, method)("s") as events:
        await conn.append("s", new_events(1))
        assert await take(events, 1) == [0]
        await lose_the_call(node)
        await conn.append("s", new_events(2))
        await remove(conn)
        await conn.append("s", new_events(1))
        received = await take_items_until(events, 3)
        assert [item for item in received if not isinstance(item, CaughtUp)] == [*notices, 3]


async def test_there_is_no_gap_if_only_delivered_events_are_removed(autojump_clock):
    async with open_over_grpc() as (node, conn), conn.subscribe_live("s") as events:
        await conn.append("s", new_events(3))
        assert await take(events, 3) == [0, 1, 2]
        await lose_the_call(node)
        await truncate(conn)
        await conn.append("s", new_events(2))
        assert await take_items(events, 2) == [3, 4]


async def test_a_hard_delete_after_the_replacement_is_no_gap(autojump_clock):
    async with open_over_grpc() as (node, conn), conn.subscribe_live("s") as events:
        await conn.append("s", new_events(1))
        assert await take(events, 1) == [0]
        await lose_the_call(node)
        await trio.sleep(30)
        await conn.delete_stream("s", expected=ANY, hard=True)
        with pytest.raises(StreamDeleted):
            await take_items(events, 1)
