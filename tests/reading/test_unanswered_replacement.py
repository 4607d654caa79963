"""Over gRPC, the call that replaces a subscription's broken one may get no answer."""

import pytest
import trio

from tests.support.grpc_nodes import open_over_grpc
from trio_extreme import NewEvent
from trio_extreme.wire.commands import Command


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
