"""Follows the step of docs/upgrading.md for groups while a replica of 0.14 still runs."""

import sys

import pytest
import trio

from tests.released.programs import extract
from trio_extreme import NewEvent, open_connection
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.long

OLD_REPLICA = """
import sys
from trio_extreme import PersistentSettings, __file__, blocking

assert __file__.startswith(sys.argv[2])
with blocking.open_connection(sys.argv[1]) as conn:
    conn.ensure_persistent("orders", "mail", PersistentSettings(), update=sys.argv[3] == "True")
"""


@pytest.mark.parametrize("version", ["22.10", "26.1"])
@pytest.mark.parametrize(("update", "first"), [(False, "Waiting"), (True, "Later")])
async def test_an_old_replica_keeps_a_new_groups_events_only_without_update(version, update, first, tmp_path):
    extract("0.14.0", ["trio_extreme"], tmp_path)
    async with open_node(version=version) as node, open_connection(node.settings) as conn:
        await conn.append("orders", NewEvent("Earlier"))
        await conn.ensure_persistent("orders", "mail")
        await conn.append("orders", NewEvent("Waiting"))
        arguments = [node.connection_string, str(tmp_path.resolve()), str(update)]
        await trio.run_process([sys.executable, "-c", OLD_REPLICA, *arguments], cwd=tmp_path)
        await conn.append("orders", NewEvent("Later"))
        async with conn.subscribe_persistent("orders", "mail") as events:
            assert (await anext(events)).type == first
