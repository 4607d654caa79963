"""`Listener.has_reached`: turns a wait for a listener into a yes or no, within a time limit.

The asyncio and blocking APIs call this too, because their limit must also cover the opening of the connection.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from trio_extreme.errors import ConnectionClosed, SubscriptionDropped, TemporaryError, refuse


async def is_reached_within(within: float, reach: Callable[[], Awaitable[bool]]) -> bool:
    """Return the answer of `reach`, or False if it is too slow, or if its listener or connection ends."""
    # With 0, the answer would be False even for a result that the listener has handled.
    if isinstance(within, bool) or not isinstance(within, int | float) or not within > 0:
        refuse("within", "a number of seconds, more than 0", within)
    # A question to the server can time out before `within` does.
    with trio.move_on_after(within), suppress(SubscriptionDropped, ConnectionClosed, TemporaryError):
        return await reach()
    await trio.lowlevel.checkpoint()
    return False
