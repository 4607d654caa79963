"""The graceful stop of one listener: it finishes its current events, and is cancelled after `grace` seconds."""

import logging

import trio

from trio_extreme.listeners.runners.supervised import Supervised

logger = logging.getLogger("trio_extreme.listeners")

_CANCEL_TIME = 1.0
"""Seconds after which a handler that is still running counts as one that cannot be cancelled."""


async def stop_gracefully(listener: Supervised, grace: float, scope: trio.CancelScope, *, has_started: bool) -> None:
    """Stop the listener that runs in `scope`, and log what may be repeated. Cancel this call when it has ended."""
    with trio.move_on_after(grace) as waiting:  # noqa: ASYNC912 - before its start, it has nothing to finish
        if has_started:
            await listener.finish()
    unfinished = listener.count_unfinished()
    if waiting.cancelled_caught:
        msg = "listener %r has not finished within %g s, and is cancelled; events that may be repeated: %d"
        logger.warning(msg, listener.name, grace, unfinished)
    elif unfinished:
        msg = "listener %r stops at an event that was being retried; events that may be repeated: %d"
        logger.warning(msg, listener.name, unfinished)
    scope.cancel()
    await trio.sleep(_CANCEL_TIME)
    if listener.count_unfinished():
        logger.warning("listener %r waits for its handler, which cannot be cancelled, to return", listener.name)
