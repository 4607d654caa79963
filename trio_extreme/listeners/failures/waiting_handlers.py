"""Recognizes the error of a handler that has waited for another listener, which the same shutdown has ended."""

from __future__ import annotations

from trio_extreme.checkpoints.sql.errors import leaves_of
from trio_extreme.errors import DropReason, SubscriptionDropped
from trio_extreme.listeners.runs.wakeups import StopSignal

_STOP_TIME = 1.0
"""Seconds for a listener's own stop to arrive. A listener that fails ends its waiters before the others are stopped."""


async def is_of_shutdown(error: Exception, stop_signal: StopSignal) -> bool:
    """Return whether a handler's error comes from a shutdown, and not from its event. This may wait for the signal."""
    if not all(isinstance(each, SubscriptionDropped) and each.reason is DropReason.LEFT for each in leaves_of(error)):
        return False
    await stop_signal.sleep(_STOP_TIME)
    return stop_signal.is_set
