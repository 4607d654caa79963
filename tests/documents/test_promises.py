"""Exact statements of the documents that no test of a behaviour pins down."""

import pytest
import trio

from trio_extreme import OutcomeUnknown, Settings, open_connection
from trio_extreme.embedded import open_node


async def test_an_unanswered_scavenge_ends_after_attempt_timeout(autojump_clock):
    """docs/metadata.md."""
    async with (
        open_node(port=None, version="23.10") as node,
        open_connection(node.settings.replace(attempt_timeout=4), connect=node.connect) as conn,
    ):
        began = trio.current_time()
        with pytest.raises(OutcomeUnknown):
            await conn.scavenge()
        assert trio.current_time() - began == pytest.approx(4, abs=0.5)


def test_a_connection_string_can_choose_a_read_only_replica():
    """docs/settings.md."""
    assert Settings.from_url("GossipSeeds=a:2113;NodePreference=ReadOnlyReplica").mode == "replica"
