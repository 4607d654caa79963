"""Recognizes the error of a handler that has waited for another listener, which the same shutdown has ended."""

from collections.abc import Callable

import trio

from trio_extreme.checkpoints.sql.errors import leaves_of
from trio_extreme.errors import DropReason, SubscriptionDropped

_STOP_TIME = 1.0
"""Seconds for a listener's own stop to arrive. A listener that fails ends its waiters before the others are stopped."""

_CHECK_INTERVAL = 0.05


async def is_of_shutdown(error: Exception, is_ending: Callable[[], bool]) -> bool:
    """Return whether a handler's error comes from a shutdown, and not from its event. This may wait for the stop."""
    if not all(isinstance(each, SubscriptionDropped) and each.reason is DropReason.LEFT for each in leaves_of(error)):
        return False
    deadline = trio.current_time() + _STOP_TIME
    # A pause sets the stop signal too, and must leave no event behind those that concurrent handlers have finished.
    while not is_ending() and trio.current_time() < deadline:  # noqa: ASYNC110 - see above
        await trio.sleep(_CHECK_INTERVAL)
    return is_ending()
