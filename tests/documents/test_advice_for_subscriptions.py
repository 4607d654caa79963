"""Follows the advice of the guide to subscriptions."""

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.indexes import connect
from trio_extreme import CheckpointBeyondEnd, Filter, open_connection
from trio_extreme.embedded import open_node


@pytest.mark.parametrize("selected", [None, Filter.by_stream("order-")])
async def test_an_append_ends_the_false_alarm_after_a_switch_to_grpc(autojump_clock, selected):
    async with open_node(port=None, version="23.10") as node:
        async with open_connection(node.settings, connect=node.connect) as tcp:
            await tcp.append("order-1", new_events(1))
            options = {"after": await tcp.head(), "filter": selected}
        async with connect(node) as grpc:
            with trio.fail_after(60), pytest.raises(CheckpointBeyondEnd):
                async with grpc.subscribe_all(on_ahead="raise", **options) as events:
                    await anext(events)
            async with grpc.subscribe_all(**options) as by_default:
                with trio.move_on_after(5):
                    await anext(by_default)
                await grpc.append("order-2", new_events(1))
                async with grpc.subscribe_all(on_ahead="raise", **options) as strict:
                    with trio.fail_after(60):
                        assert (await anext(by_default)).stream == "order-2"
                        assert (await anext(strict)).stream == "order-2"
