"""Cancel scopes for blocking code, with Trio's names.

The scopes around a call are in a context variable, so requests that take turns in one thread do not share them.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from math import inf, isnan
from types import TracebackType
from typing import Self

from trio_extreme.bridge.clock import now
from trio_extreme.errors import refuse

current_scopes: ContextVar[tuple[CancelScope, ...]] = ContextVar("current_scopes", default=())
"""The scopes that were entered, outermost first. In a copy of a context, some may have been left since."""


class Cancelled(BaseException):
    """Raised by a call in a cancelled scope, which catches it."""

    def __init__(self, scope: CancelScope | None = None) -> None:
        super().__init__(
            "a cancel scope has cancelled this call. If the scope does not catch this, it belongs to a suspended "
            "generator or another thread: never yield inside move_on_after, fail_after or CancelScope"
        )
        self.scope = scope


class CancelScope:
    """A `with` block that any thread or signal handler can cancel: `with blocking.CancelScope() as scope`.

    `cancel` cancels the call to this library that the block is waiting for, and every later call in the block.
    Execution then continues after the block. Other code, including a handler, keeps running until it calls this
    library.

    Never `yield` inside the block: the scope would also cancel the calls made by the generator's consumer.
    """

    def __init__(self) -> None:
        self._deadline = inf
        self._cancel_called = False
        self._cancelled_caught = False
        self._was_entered = False
        self._is_active = False
        # They wake the calls that wait in the block.
        self._wakers: set[Callable[[], None]] = set()

    @property
    def cancel_called(self) -> bool:
        """True if `cancel` was called or the deadline has passed."""
        return self._cancel_called or now() >= self._deadline

    @property
    def cancelled_caught(self) -> bool:
        """True if the block exited because this scope cancelled a call."""
        return self._cancelled_caught

    def cancel(self) -> None:
        """Cancel the block. You can call this method before the block is entered."""
        self._cancel_called = True
        for wake in self._wakers.copy():
            wake()

    def __enter__(self) -> Self:
        if self._was_entered:
            raise RuntimeError("a CancelScope can be entered once; create a new CancelScope")
        self._was_entered = True
        current_scopes.set((*_active(current_scopes.get()), self))
        # Last, and after all calls: if a signal handler raises here, the block is never left.
        self._is_active = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        # Enough for all contexts that have it. This one may be another than that of `__enter__`.
        self._is_active = False
        self._cancelled_caught = isinstance(error, Cancelled) and error.scope is self
        return self._cancelled_caught


def _active(scopes: Sequence[CancelScope]) -> list[CancelScope]:
    return [scope for scope in scopes if scope._is_active]  # noqa: SLF001 - the other half of CancelScope


class Surrounding:
    """The scopes around a call. Create it where the call is made."""

    def __init__(self) -> None:
        self._scopes = current_scopes.get()

    def cancelled(self) -> CancelScope | None:
        """Return the outermost scope that is cancelled."""
        for scope in self._scopes:
            if scope._is_active and scope.cancel_called:  # noqa: SLF001 - as above
                return scope
        return None

    def time_left(self) -> float:
        return min([scope._deadline for scope in _active(self._scopes)], default=inf) - now()  # noqa: SLF001

    def watch(self, wake: Callable[[], None]) -> None:
        """Have a function called when one of them is cancelled."""
        for scope in self._scopes:
            scope._wakers.add(wake)  # noqa: SLF001 - as above

    def unwatch(self, wake: Callable[[], None]) -> None:
        for scope in self._scopes:
            scope._wakers.discard(wake)  # noqa: SLF001 - as above


def move_on_after(seconds: float) -> CancelScope:
    """Return a `CancelScope` that is cancelled automatically after `seconds` seconds."""
    if not isinstance(seconds, int | float) or isnan(seconds) or seconds < 0:
        refuse("seconds", "a number, 0 or more", seconds)
    scope = CancelScope()
    scope._deadline = now() + seconds  # noqa: SLF001 - as above
    return scope


@contextmanager
def fail_after(seconds: float) -> Iterator[CancelScope]:
    """Like `move_on_after`, but raise `TimeoutError` if the block exits because the scope cancelled a call."""
    with move_on_after(seconds) as scope:
        yield scope
    if scope.cancelled_caught:
        raise TimeoutError(f"the block was not done within {seconds:g} s")
