"""Collects the events and notices of a subscription in the background."""

from contextlib import asynccontextmanager

import trio

import trio_extreme as te


@asynccontextmanager
async def following(subscription, *, acks=False):
    """Yield a list that receives the numbers of the events, and the names of the notices."""
    seen = []

    async def follow(items):
        async for item in items.with_notices():
            if not isinstance(item, te.StreamMissing):
                seen.append(item.number if isinstance(item, te.Event) else type(item).__name__)
            if acks and isinstance(item, te.Event):
                await items.ack(item)

    async with subscription as items, trio.open_nursery() as nursery:
        nursery.start_soon(follow, items)
        yield seen
        await trio.sleep(2)
        nursery.cancel_scope.cancel()
