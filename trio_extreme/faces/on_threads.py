"""Calls from blocking code: the caller's thread waits for the outcome, and runs the callbacks meanwhile."""

from __future__ import annotations

import signal
import sys
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from inspect import isawaitable, iscoroutine
from math import inf
from queue import Empty, SimpleQueue
from types import FrameType
from typing import Any

import trio
from trio.lowlevel import Task

from trio_extreme.errors import ConnectionClosed
from trio_extreme.faces.calls import Call, Callback
from trio_extreme.faces.cancel_scopes import Cancelled, this_thread
from trio_extreme.faces.home import Home
from trio_extreme.faces.takers import Caller
from trio_extreme.listeners import handlers
from trio_extreme.listeners.handlers import STOP, UnusableHandler
from trio_extreme.model.events import Event

_LONGEST_WAIT = 1.0
"""Seconds. A signal that comes just before a wait, or in another thread, is handled only after that wait."""

_serving: dict[int, Task | None] = {}
"""The threads that run a callback, each with the Trio task that waits for it."""


class ThreadCaller(Caller):
    """A thread."""

    key: threading.Thread

    def __init__(self, frame: FrameType) -> None:
        super().__init__(frame)
        self._state = this_thread.state

    current = staticmethod(threading.current_thread)

    @staticmethod
    @contextmanager
    def noticing_interruptions() -> Iterator[None]:
        """Count Ctrl-C: a program that catches it outside its loop looks just like one that has used `break`."""
        state, before = this_thread.state, signal.getsignal(signal.SIGINT)
        if threading.current_thread() is not threading.main_thread() or not callable(before):
            yield
            return

        def count(number: int, frame: FrameType | None) -> None:
            state.interruptions += 1
            before(number, frame)
            # The program's own handler has let the work continue.
            state.interruptions -= 1

        signal.signal(signal.SIGINT, count)
        try:
            yield
        finally:
            # Another thread may leave the block, and cannot change handlers.
            with suppress(ValueError):
                if signal.getsignal(signal.SIGINT) is count:
                    signal.signal(signal.SIGINT, before)

    def interruptions(self) -> object:
        return self._state.interruptions

    @property
    def has_ended(self) -> bool:
        return not self.key.is_alive()

    @property
    def has_returned(self) -> bool:
        return False


class ThreadCall(Call):
    """A call that a thread waits for."""

    module = "trio_extreme.blocking"
    caller = ThreadCaller

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        # The queue only wakes the caller. Its work is kept apart, so that Ctrl-C cannot lose it.
        self._wakeups: SimpleQueue[None] = SimpleQueue()
        self._callbacks: deque[Callback] = deque()
        self._messages: deque[Callable[[], object]] = deque()
        self._is_over = self._is_cancelled = False

    async def wait(self) -> Any:
        if self.home.thread.is_current:
            raise RuntimeError(
                "the connection cannot be used by a function that runs in its own thread, such as evolve or key: "
                "use it in a handler or a decision"
            )
        if sys.is_finalizing():
            raise ConnectionClosed("the program is ending, and Python has stopped the connection's thread")
        state = this_thread.state
        self._parent = _serving.get(threading.get_ident())
        state.wakers.append(self._wake)
        try:
            while True:
                try:
                    self._serve()
                    break
                except BaseException as error:  # noqa: BLE001, ASYNC103 - a signal handler's; `_outcome` raises it
                    self.interrupt(error)
        finally:
            state.wakers.pop()
        if isinstance(self.interruption, Cancelled):
            if self.has_returned or self._error is not None:
                # As on Trio, an outcome that came in time counts, and the next call is cancelled.
                self.interruption = None
            else:
                state.interruptions += 1
        return self._outcome()

    def _serve(self) -> None:
        state = this_thread.state
        self._notice_cancellation()
        self.start()
        while not self._is_over or self._messages:
            if self._messages:
                self._messages.popleft()()
            # Trio's thread has to withdraw the callbacks that it has sent before it knew of the interruption.
            elif self._callbacks and (self.interruption is None or self._is_cancelled):
                self._run_callback(self._callbacks[0])
                self._callbacks.popleft()
            else:
                limit = state.time_left() if state.scopes and self.interruption is None else inf
                with suppress(Empty):
                    self._wakeups.get(timeout=min(max(0, limit), _LONGEST_WAIT))
            self._notice_cancellation()

    def _notice_cancellation(self) -> None:
        state = this_thread.state
        if state.scopes and self.interruption is None and (scope := state.cancelled_scope()):
            self.interrupt(Cancelled(scope))

    def _run_callback(self, callback: Callback) -> None:
        state = this_thread.state
        scopes = state.scopes
        try:
            if self.interruption is not None:
                # The remaining callbacks are cleanup, which may need the connection.
                state.scopes = []
            _serve(callback)
        finally:
            state.scopes = scopes

    @staticmethod
    def complete(coroutine: Coroutine[Any, Any, Any]) -> Any:
        try:
            coroutine.send(None)
        except StopIteration as returned:
            return returned.value
        raise AssertionError("blocking code never suspends")

    @staticmethod
    async def checkpoint() -> None:
        state = this_thread.state
        if scope := state.cancelled_scope():
            state.interruptions += 1
            raise Cancelled(scope)

    @staticmethod
    def is_nested() -> bool:
        return bool(this_thread.state.wakers) or threading.get_ident() in _serving

    @staticmethod
    def cancellation() -> BaseException:
        return Cancelled()

    @staticmethod
    async def result_of(function: object, returned: Any, argument: str) -> Any:
        if isawaitable(returned):
            if iscoroutine(returned):
                returned.close()
            msg = f"{argument} must be a plain function in blocking code; {function!r} is async: write def"
            raise UnusableHandler(msg)
        return returned

    @staticmethod
    async def enter(manager: Any) -> Any:
        return manager.__enter__()

    @staticmethod
    async def leave(manager: Any, error: BaseException | None) -> Any:
        if error is None:
            return manager.__exit__(None, None, None)
        return manager.__exit__(type(error), error, error.__traceback__)

    @classmethod
    async def call_aside(cls, home: Home, function: Callable[[], Any]) -> Any:  # noqa: ARG003 - any thread will do
        result = await trio.to_thread.run_sync(function, abandon_on_cancel=True)
        # Settings can be shared with a program on Trio.
        return await result if isawaitable(result) else result

    def send(self, callback: Callback) -> None:
        if callback.is_concurrent:
            context = self._context.copy()
            trio.lowlevel.start_thread_soon(lambda: context.run(_serve, callback), lambda _: None)
        else:
            self._callbacks.append(callback)
            self._wake()

    def withdraw(self, callback: Callback) -> None:
        pass

    def tell(self, function: Callable[[], object]) -> None:
        self._messages.append(function)
        self._wake()

    def _cancel(self) -> None:
        super()._cancel()
        self._is_cancelled = True
        self._wake()

    def _ended(self) -> None:
        self._is_over = True
        self._wake()

    def _wake(self) -> None:
        self._wakeups.put(None)


def _serve(callback: Callback) -> None:
    """Run a callback in this thread."""
    thread = threading.get_ident()
    outer = _serving.get(thread)
    try:
        _serving[thread] = callback.task
        ThreadCall.complete(callback.run())
    finally:
        if outer is None:
            _serving.pop(thread, None)
        else:
            _serving[thread] = outer


class Handlers(handlers.Handlers):
    """`trio_extreme.Handlers` for plain functions."""

    def __call__(self, event: Event | list[Event], *more: Any) -> Any:
        """Handle one event, or those of a list one after another."""
        if isinstance(event, list):
            return next((STOP for each in event if self(each, *more) is STOP), None)
        handler, event = self._find(event)
        if handler is handlers.ignore:
            return None
        return ThreadCall.complete(ThreadCall.result_of(handler, handler(event, *more), "handler"))
