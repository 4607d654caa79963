"""Feeds: opening what the server pushes, and closing it. What outlives its session is in test_feeds_lasting.py.

What a live subscription makes of them is in tests/reading/test_live_reconnecting.py.
"""

import pytest

from tests.support.feeding import each_sort, opened
from tests.support.peer import ANONYMOUS, Peer, open_to
from trio_extreme.engine.engine import Engine

pytestmark = pytest.mark.usefixtures("autojump_clock")


# --- opening


@each_sort
async def test_it_takes_no_place_at_the_door(lasting):
    """Only while it is being opened."""
    peer = Peer()
    async with open_to(peer, ANONYMOUS.replace(max_in_flight=1)) as conn, opened(conn, peer, lasting=lasting):
        await conn.ping()
        assert conn.statistics().in_flight == 0


# --- no session comes any more


def test_they_show_themselves():
    assert repr(Engine(ANONYMOUS, Peer().connect).subscriptions) == "<SubscriptionManager: 0 lasting>"
