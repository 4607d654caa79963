"""A replay with `stop_at=0` would make a server ignore all later ones."""

import pytest

from tests.support.administering import admin_of
from tests.support.draining import drain, drain_numbers
from tests.support.grpc_nodes import open_over_grpc
from tests.support.helpers import new_events
from trio_extreme import START, GroupNotFound, PersistentSettings


@pytest.mark.parametrize("protocol", ["http", "grpc"])
async def test_a_replay_of_nothing_blocks_no_later_one(protocol, autojump_clock):
    async with open_over_grpc() as (node, conn), admin_of(node, protocol) as admin:
        await conn.create_persistent("jobs", "g", PersistentSettings(start_from=START))
        await conn.append("jobs", new_events(2))
        await drain(conn, "jobs", park=True)
        assert await admin.replay_parked("jobs", "g", stop_at=0) is None
        assert await drain(conn, "jobs") == []
        await admin.replay_parked("jobs", "g")
        assert await drain_numbers(conn, "jobs") == [0, 1]
        with pytest.raises(GroupNotFound):
            await admin.replay_parked("jobs", "missing", stop_at=0)
