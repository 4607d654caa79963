"""`Listener.reached` after the listener's own stream was deleted: waits for the events that it had received before.

Over gRPC, the server does not report where a deleted stream ended, so the wait follows the end in the listener's
status. That end may count events that the listener will never get. It falls once the listener finds them gone.
"""

from collections.abc import Awaitable, Callable

import trio

from trio_extreme.net.nursery import open_plain_nursery

_LOOK_INTERVAL = 0.1


async def wait_for_received_events(known_end: Callable[[], object], reached: Callable[[int], Awaitable[None]]) -> None:
    """Wait until the listener has reached the end that it knows now, or a lower one that it finds later."""

    async def cancel_if_below(end: int, scope: trio.CancelScope) -> None:
        while True:
            await trio.sleep(_LOOK_INTERVAL)
            if not isinstance(latest := known_end(), int) or latest < end:
                scope.cancel()

    await trio.lowlevel.checkpoint()
    while isinstance(end := known_end(), int):
        async with open_plain_nursery() as nursery:
            nursery.start_soon(cancel_if_below, end, nursery.cancel_scope)
            await reached(end)
            nursery.cancel_scope.cancel()
            return
