"""Waits for the checks in `indexes.py`, whose backward reads take longer as an index grows.

If `attempt_timeout` applied to a check, a subscription to a large index would repeat that check for ever.

Rule 1: an overdue check is repeated, because its response may be lost. Each try gets twice the time of the last.
Rule 2: the deadline of the request stays. A subscription has none, so each repetition is logged.
"""

import logging
from collections.abc import Awaitable, Callable

import trio

from trio_extreme.grpc.exchange import Exchange
from trio_extreme.model.filters import Filter

logger = logging.getLogger("trio_extreme.subscriptions")


async def wait_for_check[T](exchange: Exchange, index: Filter, subject: str, check: Callable[[], Awaitable[T]]) -> T:
    """Return the result of a check for `subject`. Raises `RetryLater` if the server is unavailable."""
    watch = exchange.session.watch
    seconds = exchange.session.settings.attempt_timeout
    exchange.lift_attempt_timeout()
    try:
        while True:
            with trio.move_on_after(seconds):
                return await check()
            # An outage must not be blamed on the index.
            watch.doubt()
            await watch.confirm()
            logger.warning(
                "the check of the index %r for %s got no response within %g s, and is repeated with twice that time. "
                "The check takes longer as the index grows: if this happens often, raise attempt_timeout",
                index.prefixes[0],
                subject,
                seconds,
            )
            seconds *= 2
    finally:
        # The request of a cancelled exchange may be in its next attempt.
        if not exchange.scope.cancel_called:
            exchange.restore_attempt_timeout()
