"""The first moments of a graceful stop since 26.2: streaming calls are cancelled, and unary calls are served."""

from collections.abc import Iterator
from contextlib import contextmanager

import trio

from trio_extreme.embedded.grpc.core import Core
from trio_extreme.embedded.grpc.errors import access_denied, handler_failed
from trio_extreme.embedded.grpc.v2.errors import shutting_down
from trio_extreme.grpc.calls import CallFailed

_APPENDS = ("Streams/Append", "Streams/BatchAppend", "StreamsService/AppendSession")
_UNEXPLAINED = 0.25
"""The share of cancelled calls for which a server says only that its handler has failed."""


@contextmanager
def until_signal(core: Core, name: str) -> Iterator[None]:
    """Run a streaming call of this method. Raises `CallFailed` if the node gets the signal to stop, or has got it."""
    injector = core.injector
    if injector.has_signal and name not in _APPENDS:
        # A cancelled check of the user's rights counts as a failed one.
        is_join = name == "PersistentSubscriptions/Read"
        raise handler_failed() if is_join and core.random.choice((True, False)) else access_denied()
    if injector.has_signal:
        raise _cancelled(core)
    with trio.CancelScope() as scope:
        injector.streaming_calls[scope] = None
        try:
            yield
        finally:
            del injector.streaming_calls[scope]
    if scope.cancelled_caught:
        raise _cancelled(core)


def _cancelled(core: Core) -> CallFailed:
    if core.random.random() < _UNEXPLAINED:
        return handler_failed()
    return shutting_down(is_alone=len([*core.node.members()]) == 1)
