"""The costs of a listener with `concurrency` and `key`, on the mock clock."""

from functools import partial

import trio

from trio_extreme import Listener, MemoryCheckpoints, NewEvent, open_connection
from trio_extreme.embedded import open_node

EVENTS = 2400
CALL = 0.005

PAUSED_AFTER = (0.01, 0.1, 0.4)
"""The moments of the pauses, as parts of the time that the listener needs to catch up."""


def one_busy(event):
    return event.number if event.number % 2 else "busy"


async def measure(key, busy_call):
    async def handle(event):
        await trio.sleep(busy_call if key(event) == "busy" else CALL)

    async def seconds_of(action, after=0.0):
        listener = Listener(conn, "orders", handle, checkpoints=MemoryCheckpoints(), concurrency=16, key=key)
        async with trio.open_nursery() as nursery:
            await nursery.start(listener.run)
            await trio.sleep(after)
            began = trio.current_time()
            await action(listener)
            nursery.cancel_scope.cancel()
        return trio.current_time() - began

    async with open_node(port=None) as node, open_connection(node.settings, connect=node.connect) as conn:
        written = await conn.append("orders", [NewEvent("Placed") for _ in range(EVENTS)])
        catching_up = await seconds_of(lambda listener: listener.reached(written))
        pauses = [await seconds_of(Listener.pause, part * catching_up) for part in PAUSED_AFTER]
    return {"seconds": catching_up, "seconds to pause": max(pauses)}


ROWS = {
    "listen-uniform": partial(measure, lambda event: event.number % 100, CALL),
    "listen-runs": partial(measure, lambda event: event.number // 150, CALL),
    "listen-busy": partial(measure, one_busy, CALL),
    "listen-busy-and-slow": partial(measure, one_busy, 20 * CALL),
}
