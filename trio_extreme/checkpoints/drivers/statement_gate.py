"""Lets the store end a transaction behind the statements that a handler's other tasks or threads send to a framework.

These statements do not pass through the session's lock, so the SQLAlchemy driver passes each through a gate.

Rule 1: a call first registers, and then looks whether the gate is closed. The store first closes the gate, and then
looks for calls. So each call is either refused or seen, without a lock.
Rule 2: whatever runs inside a call belongs to it. So a flush that has begun sends all of its statements.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from trio_extreme.errors import CheckpointError

POLL_INTERVAL = 0.005
"""Seconds between two checks of `is_busy`. A notification would cost every statement, and few handlers leave one."""

_current_call: ContextVar[object] = ContextVar("trio_extreme statement", default=None)


class StatementGate:
    """Refuses the calls of handlers while it is closed, and knows those that are under way. Any thread may use it."""

    def __init__(self) -> None:
        self.is_closed = False
        self._calls: set[object] = set()
        # The store does not wait for these, because it may have given one up together with a silent server.
        self._own_calls: set[object] = set()

    @property
    def is_busy(self) -> bool:
        return bool(self._calls)

    def call[T](self, function: Callable[..., T], /, *args: Any, **options: Any) -> T:
        """Call a function for a handler. Raises `CheckpointError`, which bypasses `on_error`, if the gate is closed."""
        outer = _current_call.get()
        if outer in self._calls or outer in self._own_calls:
            return function(*args, **options)
        call = object()
        token = _current_call.set(call)
        try:
            self._calls.add(call)
            if self.is_closed:
                raise CheckpointError(
                    "this transaction is over, because its handler has ended: wait for the handler's tasks, and do "
                    "not keep its session or its connection"
                )
            return function(*args, **options)
        finally:
            self._calls.discard(call)
            _current_call.reset(token)

    @contextmanager
    def bypassed(self) -> Iterator[None]:
        """Admit the statements of this block, which are the store's own, even if the gate is closed."""
        call = object()
        token = _current_call.set(call)
        try:
            self._own_calls.add(call)
            yield
        finally:
            self._own_calls.discard(call)
            _current_call.reset(token)
