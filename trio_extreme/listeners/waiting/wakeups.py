"""The two ways to interrupt a listener's task while it waits: to make it stop, and to give it other work."""

from collections.abc import Iterator
from contextlib import contextmanager
from math import inf

import trio


class StopSignal:
    """Interrupts a listener between two events, or while it only waits. It never interrupts a handler."""

    def __init__(self) -> None:
        self.is_set = False
        #: True if the listener must end. It then handles no further event, even if it has received some.
        self.is_final = False
        self._scopes: set[trio.CancelScope] = set()

    def set(self) -> None:
        """Make the listener halt after its current event."""
        self.is_set = True
        for scope in self._scopes:
            scope.cancel()

    def set_final(self) -> None:
        """Make the listener end after its current event."""
        self.is_final = True
        self.set()

    def clear(self) -> None:
        """Let the listener continue after a halt."""
        self.is_set = False

    @contextmanager
    def waiting(self, deadline: float = inf) -> Iterator[trio.CancelScope]:
        """Cancel the body of this block if the signal is set."""
        with trio.CancelScope(deadline=deadline) as scope:
            self._scopes.add(scope)
            try:
                if self.is_set:
                    scope.cancel()
                yield scope
            finally:
                self._scopes.discard(scope)

    async def sleep(self, seconds: float) -> None:
        with self.waiting():
            await trio.sleep(seconds)


class Wakeup:
    """Ends a listener's wait for events, because the listener has other work.

    A call of `set` outside a wait has no effect, so the listener must look for work before each wait.
    """

    def __init__(self, stop_signal: StopSignal) -> None:
        self._stop_signal = stop_signal
        self._scope = trio.CancelScope()

    @contextmanager
    def until(self, deadline: float = inf) -> Iterator[None]:
        """Cancel the body of this block at the deadline, after `set`, or if the stop signal is set."""
        with self._stop_signal.waiting(deadline) as self._scope:
            yield

    def set(self) -> None:
        self._scope.cancel()
