"""Live subscriptions to a node that breaks: what is written once they are back comes, after the gap was told."""

import pytest

from tests.support.following import append, assert_silent, take
from trio_extreme import Reconnected

pytestmark = pytest.mark.usefixtures("autojump_clock")

GAP = Reconnected(gap_possible=True)


@pytest.mark.parametrize(
    ("fault", "options"),
    [
        ("kill_connections", {}),
        ("half_open", {}),
        ("restart", {"down": 100}),
        ("restart", {"graceful": True}),
        ("restart", {"graceful": True, "down": 100}),
        ("pause", {"seconds": 100}),
    ],
)
async def test_after_each_fault(conn, node, fault, options):
    """For as long as it lasts; and told once."""
    await append(conn, 1)
    async with conn.subscribe_live("s") as events:
        items = events.with_notices()
        await append(conn, 2)
        assert await take(items, 2) == [1, 2]
        getattr(node.faults, fault)(**options)
        assert await take(items, 1) == [GAP]
        await append(conn, 2)
        assert await take(items, 2) == [3, 4]
        await assert_silent(items)
