"""A catch-up subscription says if the server keeps it waiting, and is silent while it is idle."""

import trio

from tests.sessions.steps import TCP
from tests.support.helpers import new_events
from trio_extreme import open_connection
from trio_extreme.embedded import open_node


async def test_a_server_that_accepts_the_connection_and_is_never_ready_is_logged(autojump_clock, caplog):
    async with open_node(port=None, version=TCP) as node, open_connection(node.settings, connect=node.connect) as conn:
        await conn.append("people", new_events(1))
        async with conn.subscribe("people") as events:
            await anext(events)
            with trio.move_on_after(65):
                await anext(events)
            assert caplog.text == ""
            await conn.append("people", new_events(1))
            await anext(events)
            node.faults.not_ready()
            node.faults.kill_connections()
            with trio.move_on_after(65):
                await anext(events)
            assert conn.is_connected
    assert caplog.messages[-1] == (
        "the subscription to stream 'people' has waited 60 s for the server: "
        "the node is not ready: it is starting, stopping, or has no master at the moment"
    )
