"""Tells a real denial from that of a server that is stopping.

From the signal to stop until its GOAWAY, a server after 26.1 ends streaming calls with "Access Denied" or "Exception
was thrown by handler". Nothing in the answer shows the reason, and its gossip looks as ever.

Rule 1: such a failure means "unavailable" until the same operation has failed for `STOP_TIME`. Only the call itself can
tell, because a balancer may lead any other to another node.
Rule 2: that time starts again if a node has restarted or left, or has said that it is shutting down.
Rule 3: older servers are believed at once. The version counts only after a check, because behind a proxy the server may
have been upgraded.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from math import inf
from weakref import WeakKeyDictionary

import trio

from trio_extreme.errors import TrioExtremeError
from trio_extreme.grpc.calls import CallFailed, CallPostponed, Status
from trio_extreme.grpc.client_call import CallError, ClientCall
from trio_extreme.grpc.exchange import Features
from trio_extreme.grpc.refusals import DENIES_AT_STOP, STOP_TIME
from trio_extreme.grpc.rich_status import read_rich_status
from trio_extreme.operations.base import RetryLater

LONGEST_STOP = 10.0
"""Seconds for which a node that has said that it is shutting down may go on answering."""


class Stops:
    """The failures in one session that may come from a stop."""

    def __init__(self) -> None:
        # When each operation first failed in this way.
        self._failing_since: WeakKeyDictionary[object, float] = WeakKeyDictionary()
        self._stopping_until = -inf

    def note_restart(self) -> None:
        """Note that a node has restarted or left, which explains all failures so far."""
        self._failing_since.clear()
        self._stopping_until = -inf

    def note_failure(self, error: CallError) -> None:
        """Note if a server has said that it is shutting down."""
        if isinstance(error, CallFailed) and read_rich_status(error).reason == "SERVER_SHUTTING_DOWN":
            self._stopping_until = trio.current_time() + LONGEST_STOP

    def forget(self, operation: object) -> None:
        """Note that a subscription was confirmed since its earlier failures."""
        self._failing_since.pop(operation, None)

    async def judge(
        self, call: ClientCall, failure: CallFailed, operation: object, find_features: Callable[[], Awaitable[Features]]
    ) -> None:
        """Finish a held call with its failure, or as unavailable if the server may be stopping or does not answer."""
        is_real = False
        try:
            is_real = (await find_features()).version < DENIES_AT_STOP or self._has_lasted(operation)
        except RetryLater:
            pass
        except TrioExtremeError:
            # The server has refused that question too, for instance because the password was changed.
            is_real = True
        finally:
            call.finish(failure if is_real else _as_unavailable(call, failure))

    def _has_lasted(self, operation: object) -> bool:
        now = trio.current_time()
        if now < self._stopping_until:
            self._failing_since.clear()
        return now >= self._failing_since.setdefault(operation, now) + STOP_TIME


def _as_unavailable(call: ClientCall, failure: CallFailed) -> CallFailed:
    """Return the failure that an outage has. Only a call that was denied as a whole has surely done nothing."""
    kind = CallPostponed if failure.exception == "access-denied" and not call.bytes_received else CallFailed
    return kind(Status.UNAVAILABLE, f"the server may be stopping, and answers: {failure.details}")
