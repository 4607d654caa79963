"""Edge cases of the pages for projections. The recordings cover the rest."""

import trio

from trio_extreme import NewEvent, open_admin, open_connection
from trio_extreme.embedded import open_node


async def test_the_progress_of_a_stopped_projection_falls_behind(autojump_clock):
    async with (
        open_node(port=None, projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
        open_admin(node.settings, connect=node.connect) as admin,
    ):
        await conn.append("people-1", NewEvent("born"))
        await trio.sleep(1)
        await admin.disable_projection("$streams")
        await conn.append("people-2", [NewEvent("born") for _ in range(100)])
        await trio.sleep(1)
        assert 0 < (await admin.projection("$streams")).progress < 20
        await admin.enable_projection("$streams")
        await trio.sleep(1)
        assert (await admin.projection("$streams")).progress == 100
