"""Cancel scopes for blocking code, with Trio's names."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf, isnan
from types import TracebackType
from typing import Self

from trio_extreme.errors import refuse


class Cancelled(BaseException):
    """Raised by a call in a cancelled scope, which catches it."""

    def __init__(self, scope: CancelScope | None = None) -> None:
        super().__init__()
        self.scope = scope


class ThreadState:
    """The scopes that a thread is in, and the calls that it waits for, outermost first."""

    def __init__(self) -> None:
        self.scopes: list[CancelScope] = []
        self.wakers: list[Callable[[], None]] = []
        #: How often its work was cancelled, or interrupted by Ctrl-C.
        self.interruptions = 0

    def cancelled_scope(self) -> CancelScope | None:
        """Return the outermost scope that is cancelled."""
        return next((scope for scope in self.scopes if scope.cancel_called), None)

    def time_left(self) -> float:
        return min((scope._deadline for scope in self.scopes), default=inf) - time.monotonic()  # noqa: SLF001


class _PerThread(threading.local):
    def __init__(self) -> None:
        self.state = ThreadState()


this_thread = _PerThread()


class CancelScope:
    """A `with` block that any thread or signal handler can end: `with blocking.CancelScope() as scope`.

    After `cancel`, the call of this library that the block waits for is cancelled, and so is each later one. The
    program continues after the block. Other code, also that of a handler, runs on until it makes such a call.
    """

    def __init__(self) -> None:
        self._deadline = inf
        self._cancel_called = self._cancelled_caught = False
        self._state: ThreadState | None = None

    @property
    def cancel_called(self) -> bool:
        """True if it was cancelled, or its time is over."""
        return self._cancel_called or time.monotonic() >= self._deadline

    @property
    def cancelled_caught(self) -> bool:
        """True if a cancelled call has ended the block."""
        return self._cancelled_caught

    def cancel(self) -> None:
        """Cancel the block, even before it is entered."""
        self._cancel_called = True
        if self._state is not None:
            for wake in self._state.wakers.copy():
                wake()

    def __enter__(self) -> Self:
        if self._state is not None:
            raise RuntimeError("a CancelScope can be entered once; make another")
        self._state = this_thread.state
        self._state.scopes.append(self)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        assert self._state is not None
        self._state.scopes.remove(self)
        self._cancelled_caught = isinstance(error, Cancelled) and error.scope is self
        return self._cancelled_caught


def move_on_after(seconds: float) -> CancelScope:
    """Return a `CancelScope` that is cancelled after this many seconds."""
    if not isinstance(seconds, int | float) or isnan(seconds) or seconds < 0:
        refuse("seconds", "a number, 0 or more", seconds)
    scope = CancelScope()
    scope._deadline = time.monotonic() + seconds  # noqa: SLF001 - the other half of CancelScope
    return scope


@contextmanager
def fail_after(seconds: float) -> Iterator[CancelScope]:
    """Like `move_on_after`, but the block raises `TimeoutError` if it was cancelled."""
    with move_on_after(seconds) as scope:
        yield scope
    if scope.cancelled_caught:
        raise TimeoutError(f"the block was not done within {seconds:g} s")
