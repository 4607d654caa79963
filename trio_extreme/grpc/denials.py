"""Tells a real denial from that of a server that is starting or stopping. `GrpcSession` asks for each denied call.

From 24.10 on, a starting node denies every stream to everybody but admins. From the signal to stop until its GOAWAY, a
server after 26.1 ends streaming calls with "Access Denied" or "Exception was thrown by handler". Nothing in these
answers shows the reason. Until it is real, such a failure means "unavailable", and the engine retries its request.

Rule 1: a denial is real only if it comes after our node has started, by `node_starts.py`. No deadline applies, because
a start lasts as long as the cluster has no leader.
Rule 2: if a stop can explain the failure, the same operation must also have failed for `STOP_TIME`. Only the call
itself can tell: the gossip looks as ever, and a balancer may lead any other call to another node.
Rule 3: that time starts again if a node has restarted or left, or has said that it is shutting down.
Rule 4: older servers are believed at once. The version counts only after a recent check, because behind a proxy the
server may have been upgraded.
"""

from collections.abc import Awaitable, Callable
from math import inf
from typing import NamedTuple
from weakref import WeakKeyDictionary

import trio

from trio_extreme.errors import TrioExtremeError
from trio_extreme.grpc.calls import CallFailed, CallPostponed, Status
from trio_extreme.grpc.client_call import CallError, ClientCall
from trio_extreme.grpc.exchange import Features
from trio_extreme.grpc.messages import Method
from trio_extreme.grpc.node_starts import NodeStarts
from trio_extreme.grpc.refusals import DENIES_AT_STOP, STOP_TIME
from trio_extreme.grpc.rich_status import read_rich_status
from trio_extreme.operations.base import RetryLater

DENIES_AT_START = (24, 10)
"""The first version that loads its rules for access only when it leads or follows."""

LONGEST_STOP = 10.0
"""Seconds for which a node that has said that it is shutting down may go on answering."""

_STREAM_SERVICES = ("Streams", "StreamsService")


class Denial(NamedTuple):
    """A failure that may pass, with the time of its arrival and the explanations that fit it."""

    operation: object
    arrived: float
    may_come_from_start: bool
    may_come_from_stop: bool


class Denials:
    """The failures in one session that may come from a start or a stop."""

    def __init__(self, starts: NodeStarts) -> None:
        self._starts = starts
        # When each operation first failed as it does during a stop.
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

    async def find_doubt(self, denial: Denial, find_features: Callable[[], Awaitable[Features]]) -> str | None:
        """Return why a denial may pass, or None if it is real. `find_features` also checks the server."""
        try:
            version = (await find_features()).version
        except RetryLater:
            return "may be stopping"  # noqa: ASYNC910 - the failure was waited for
        except TrioExtremeError:
            # The server has refused that question too, for instance because the password was changed.
            return None  # noqa: ASYNC910 - as above
        # Both rules are applied to each attempt, so that their waits overlap.
        may_stop = denial.may_come_from_stop and version >= DENIES_AT_STOP and not self._has_lasted(denial.operation)
        if denial.may_come_from_start and version >= DENIES_AT_START and denial.arrived < self._starts.has_rules_since:
            return "may be starting"
        return "may be stopping" if may_stop else None

    def _has_lasted(self, operation: object) -> bool:
        now = trio.current_time()
        if now < self._stopping_until:
            self._failing_since.clear()
        return now >= self._failing_since.setdefault(operation, now) + STOP_TIME


def may_come_from_start(method: Method, failure: CallFailed) -> bool:
    """True if a starting server ends calls of this method in this way: those about streams, and joins of groups."""
    service = method.path.rpartition("/")[0].rpartition(".")[2]
    return (method.is_streaming or service in _STREAM_SERVICES) and _is_denial(failure)


def as_unavailable(call: ClientCall, failure: CallFailed, doubt: str) -> CallFailed:
    """Return the failure that an outage has. Only a call that was denied as a whole has surely done nothing."""
    kind = CallPostponed if _is_denial(failure) and not call.bytes_received else CallFailed
    return kind(Status.UNAVAILABLE, f"the server {doubt}, and answers: {failure.details}")


def _is_denial(failure: CallFailed) -> bool:
    return failure.exception == "access-denied" or read_rich_status(failure).reason == "ACCESS_DENIED"
