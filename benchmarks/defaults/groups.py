"""Consumers of a persistent subscription that is 30 ms away. The time includes joining it."""

import asyncio
import time
from functools import partial
from typing import Any
from uuid import UUID

from benchmarks.defaults.servers import LENGTHS
from benchmarks.defaults.sides import Row, Side, entered, next_of, result_of
from trio_extreme import START, STOP, PersistentSettings

_PATIENCE = 4
"""Seconds after which a consumer stops, even if events are left."""


async def _consume(side: Side, *, count: int, pause: float = 0, is_loop: bool = False, **options: Any) -> None:
    """Our side is a `GroupListener`, or a loop that passes the options to `subscribe_persistent`."""
    seen: set[UUID] = set()

    def handle(event: Any) -> object:
        seen.add(event.id)
        if len(seen) < count and time.perf_counter() < deadline:
            return None
        side.count = len(seen)
        side.times.stop()
        return STOP

    async def handle_async(event: Any) -> object:
        if pause:
            await asyncio.sleep(pause)
        return handle(event)

    async with side.connect(side.servers.distant_url) as conn:
        if side.is_ours:
            await result_of(conn.create_persistent("backlog", side.name, PersistentSettings(start_from=START)))
        else:
            await result_of(conn.create_subscription_to_stream(side.name, "backlog"))
        side.times.start()
        deadline = time.perf_counter() + _PATIENCE
        if not side.is_ours:
            subscription = await result_of(conn.read_subscription_to_stream(side.name, "backlog"))
        elif is_loop:
            subscription = conn.subscribe_persistent("backlog", side.name, **options)
        else:
            handler = handle if side.api == "blocking" else handle_async
            await result_of(side.module.GroupListener(conn, "backlog", side.name, handler).run())
            return
        async with entered(subscription) as events:
            while await handle_async(event := await next_of(events)) is not STOP:
                await result_of(events.ack(event))


_loop = partial(_consume, count=3000, is_loop=True)

ROWS = [
    Row("`GroupListener`, a backlog", partial(_consume, count=LENGTHS["backlog"])),
    Row("`GroupListener`, 1,000 events", partial(_consume, count=1000)),
    Row("`GroupListener`, a handler that waits 5 ms", partial(_consume, count=200, pause=0.005), ("asyncio",)),
    Row("`subscribe_persistent`", _loop, ("asyncio",)),
    Row("`subscribe_persistent`, `in_flight=150`", partial(_loop, in_flight=150), ("asyncio",)),
]
