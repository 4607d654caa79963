"""The type of the events in which a node stores its list of groups."""

import pytest

from tests.support.helpers import new_events
from tests.support.other_servers import switched_on
from trio_extreme import START, Filter, PersistentSettings, open_connection
from trio_extreme.embedded import open_node

CONFIGURATION = "$persistentSubscriptionConfig"


@pytest.mark.parametrize(
    ("version", "expected"),
    [
        ("5.0", "PersistentConfig1"),
        ("22.10", "PersistentConfig1"),
        ("23.10", "$PersistentConfig"),
        ("26.1", "$PersistentConfig"),
    ],
)
async def test_the_list_has_a_system_type_from_23_10_on(version, expected, autojump_clock):
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        await conn.create_persistent("orders", "g")
        assert (await conn.read_event(CONFIGURATION, 0)).type == expected
        async with conn.read_all(filter=Filter.exclude_system()) as events:
            assert [event.type async for event in events] == ([] if expected.startswith("$") else [expected])


async def test_a_file_with_the_previous_type_keeps_its_groups(tmp_path):
    options = {"port": None, "version": "26.1", "path": tmp_path / "node.db"}
    with switched_on("26.1", group_list_type="PersistentConfig1"):
        async with open_node(**options) as node, open_connection(node.settings, connect=node.connect) as conn:
            await conn.append("orders", new_events(2))
            await conn.create_persistent("orders", "g", PersistentSettings(start_from=START))
            assert (await conn.read_event(CONFIGURATION, 0)).type == "PersistentConfig1"
    for added in ("second", "third"):
        async with open_node(**options) as node, open_connection(node.settings, connect=node.connect) as conn:
            await conn.create_persistent("orders", added)
            async with conn.subscribe_persistent("orders", "g") as events:
                assert [(await anext(events)).number for _ in range(2)] == [0, 1]
