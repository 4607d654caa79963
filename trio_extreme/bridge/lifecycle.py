"""Lets one connection or `Admin` object of the asyncio and blocking APIs be opened more than once.

A `BlockRunner` opens only once, and in one process. But a program keeps its connection object after a fork, after a
failure, and from one `with` block to the next. So the wrappers ask a `Lifecycle` for the current runner, and it
replaces one that cannot be used any more.

Rule 1: after it is closed, only a new `with` or `async with` block opens the connection again. A call does not.
Rule 2: an open connection that is garbage collected is closed, with a `ResourceWarning`.
"""

import os
import threading
import warnings
import weakref

from trio_extreme.bridge.block_runner import BlockRunner, Stage

_locks: dict[int, threading.RLock] = {}


def renewing() -> threading.RLock:
    """Return the lock for replacing a runner and its objects. Each process has one: a fork could copy it held."""
    return _locks.setdefault(os.getpid(), threading.RLock())


class Lifecycle:
    """Holds the current `BlockRunner`. All wrappers of a connection share it. When none is left, the runner closes."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._is_closed = False
        self._renew()

    def _renew(self) -> None:
        runner = BlockRunner(is_closed=self._is_closed)
        self._finalizer = weakref.finalize(self, _close_dropped, runner, self._name)
        # A program may exit without closing.
        self._finalizer.atexit = False
        self._runner = runner

    def runner(self) -> BlockRunner:
        """Return the runner for a call: a new one after a fork or a failure."""
        runner = self._runner
        if runner.thread.is_inherited or (runner.has_failed and not self._is_closed):
            with renewing():
                if self._runner is runner:
                    self._finalizer.detach()
                    self._renew()
        return self._runner

    def reopen(self) -> None:
        """If it was closed, let the next call open it again."""
        with renewing():
            if self._is_closed:
                self._is_closed = False
                self._renew()

    def close(self) -> BlockRunner:
        """Prevent further opening, and return the runner that the caller has to close."""
        self._is_closed = True
        self._finalizer.detach()
        return self._runner


def _close_dropped(runner: BlockRunner, name: str) -> None:
    if not runner.thread.is_inherited and not runner.has_failed and runner.stage is not Stage.UNUSED:
        runner.thread.post(runner.begin_closing)
        message = f"unclosed {name}: call close(), use it as a context manager, or keep one for the whole program"
        warnings.warn(message, ResourceWarning, stacklevel=1)
