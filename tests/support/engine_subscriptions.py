"""Helpers that open subscriptions directly on the engine."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.support.answers import confirm
from tests.support.frame_batches import frames_of
from tests.support.lost import asked
from trio_extreme.engine.mailbox import Mailbox
from trio_extreme.operations.subscribing import Subscribe
from trio_extreme.wire.commands import Command

SUBSCRIBE, UNSUBSCRIBE = Command.SUBSCRIBE_TO_STREAM, Command.UNSUBSCRIBE_FROM_STREAM
CONFIRMATION = Command.SUBSCRIPTION_CONFIRMATION
APPEARED = Command.STREAM_EVENT_APPEARED

each_sort = pytest.mark.parametrize("lasting", [False, True], ids=["once", "lasting"])


class Feed:
    """An open subscription."""

    def __init__(self, mailbox, confirmation, close):
        self.mailbox = mailbox
        self.confirmation = confirmation
        self.close = close

    async def take(self):
        """The commands of the frames that came."""
        return [frame[0] for frame in frames_of(await self.mailbox.take())]


async def open_feed(conn, *, lasting=True, stream="s", **options):
    """Wait for its confirmation."""
    mailbox = Mailbox(100, 100_000, lambda: pytest.fail("it overflowed"))
    operation = Subscribe(stream, resolve_links=False)
    options.setdefault("credentials", None)
    confirmation, close = await conn._engine.subscriptions.open(operation, mailbox, lasting=lasting, **options)
    return Feed(mailbox, confirmation, close)


@asynccontextmanager
async def opened(conn, peer, *, lasting=True):
    """Open a subscription that this peer confirms."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(confirm, peer)
        feed = await open_feed(conn, lasting=lasting)
    yield feed
    feed.close()


def commands(peer):
    """Return all requests after the handshake."""
    return [request.command for request in asked(peer)]
