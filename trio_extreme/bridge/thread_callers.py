"""Detects whether a thread was interrupted while it worked on an event of a persistent subscription.

`auto_ack.py` asks through the `Caller` interface, because such an event must be retried, not acked. A thread of the
blocking API is interrupted by a cancel scope or by Ctrl-C. To count Ctrl-C, the handler of SIGINT is wrapped. The
original must be restored when the last subscription stops watching the main thread.

`this_thread` holds the count. `on_threads.py` adds the cancellations to it, and also notes there whether the thread is
inside a call or a callback.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from weakref import WeakSet

from trio.lowlevel import Task

from trio_extreme.bridge.callers import Caller


class ThreadState:
    """The state of one thread in the blocking API."""

    def __init__(self) -> None:
        #: True while it is inside a call.
        self.is_waiting = False
        #: While it runs a callback, the Trio task that waits for that.
        self.serving: Task | None = None
        #: How often its work was cancelled, or interrupted by Ctrl-C.
        self.interruptions = 0


class _PerThread(threading.local):
    def __init__(self) -> None:
        self.state = ThreadState()


this_thread = _PerThread()


class _CountingHandler:
    """Wraps the handler of SIGINT. A program that catches Ctrl-C outside its loop looks like one that used `break`."""

    def __init__(self, replaced: Callable[[int, FrameType | None], object]) -> None:
        self.replaced = replaced
        self.watchers: WeakSet[ThreadCaller] = WeakSet()
        self._state = this_thread.state

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self._state.interruptions += 1
        self.replaced(number, frame)
        # The program's own handler has let the work continue.
        self._state.interruptions -= 1


class ThreadCaller(Caller):
    """A thread."""

    key: threading.Thread

    def __init__(self, frame: FrameType | None) -> None:
        super().__init__(frame)
        self._state = this_thread.state

    current = staticmethod(threading.current_thread)

    def interruptions(self) -> object:
        if self.key is not threading.main_thread():
            return self._state.interruptions
        # If the program has replaced the handler, Ctrl-C may have come unseen. So the handler is part of the value.
        handler = signal.getsignal(signal.SIGINT)
        if callable(handler) and not isinstance(handler, _CountingHandler):
            # Other threads and interpreters cannot set a handler, and get no Ctrl-C.
            with suppress(ValueError):
                signal.signal(signal.SIGINT, _CountingHandler(handler))
            handler = signal.getsignal(signal.SIGINT)
        if isinstance(handler, _CountingHandler):
            handler.watchers.add(self)
        return handler, self._state.interruptions

    def stop_watching(self) -> None:
        handler = signal.getsignal(signal.SIGINT)
        if isinstance(handler, _CountingHandler):
            handler.watchers.discard(self)
            if not handler.watchers:
                with suppress(ValueError):
                    signal.signal(signal.SIGINT, handler.replaced)

    @property
    def has_ended(self) -> bool:
        return not self.key.is_alive()

    @property
    def has_returned(self) -> bool:
        return False
