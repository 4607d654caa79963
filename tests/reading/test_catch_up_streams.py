"""Catch-up subscriptions to streams that are missing, deleted, truncated, or made of links."""

import pytest

from tests.support.following import (
    confirm_now,
    followed,
    give,
    miss,
    open_to_each,
    push,
    unsubscribed,
)
from tests.support.peer import Peer
from trio_extreme import (
    CaughtUp,
    Reconnected,
    StreamDeleted,
    StreamMissing,
)

pytestmark = pytest.mark.usefixtures("autojump_clock")

MISSING = StreamMissing("s")


# --- streams that are not there, or not all of them


async def test_a_stream_that_is_missing_twice():
    """It was there between, and pages brought it: so it is told again."""
    first, second = Peer(), Peer()
    async with open_to_each(first, second) as conn, followed(conn.subscribe("s")) as consumer:
        await miss(first)
        await confirm_now(first, 0)
        await give(first, 0, end=True)
        first.hang_up()
        await miss(second, 0)
        await confirm_now(second, 0)
        assert consumer.seen == [MISSING, 0, CaughtUp(), Reconnected(gap_possible=False), MISSING, CaughtUp()]


async def test_soft_deleted_and_written_again_after_it_was_confirmed():
    """The pages say that it is missing, and what is pushed begins beyond all of them."""
    peer = Peer()
    async with open_to_each(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await miss(peer, 4)
        request = await confirm_now(peer, 4)
        await miss(peer, 4)
        assert consumer.seen == [MISSING, CaughtUp()]
        await push(peer, request, 5)
        await give(peer, following=5, last=5)
        await give(peer, 5, end=True)
        await push(peer, request, 6)
        assert consumer.seen == [MISSING, CaughtUp(), 5, 6]


async def test_hard_deleted_just_before_it_is_subscribed_to():
    peer = Peer()
    async with open_to_each(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await give(peer, 0, end=True)
        request = await confirm_now(peer, 2**63 - 1)
        assert consumer.seen == [0]
        assert isinstance(consumer.error, StreamDeleted)
        assert unsubscribed(peer) == [request.correlation]
