"""The life of a connection or an `Admin` as its user sees it, which can span several blocks and processes."""

from __future__ import annotations

import os
import threading
import warnings
import weakref

from trio_extreme.faces.home import Home, Stage

_locks: dict[int, threading.RLock] = {}


def renewing() -> threading.RLock:
    """Return the lock for replacing a home and its objects. One for each process, because a fork copies it held."""
    return _locks.setdefault(os.getpid(), threading.RLock())


class Keeper:
    """Has the current `Home`. All faces of a connection refer to it, and it closes the home when none is left."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._is_closed = False
        self._renew()

    def _renew(self) -> None:
        home = Home(is_closed=self._is_closed)
        self._finalizer = weakref.finalize(self, _close_dropped, home, self._name)
        # A program may exit without closing.
        self._finalizer.atexit = False
        self._home = home

    def home(self) -> Home:
        """Return the home for a call: a new one after a fork or a failure."""
        home = self._home
        if home.thread.is_inherited or (home.has_failed and not self._is_closed):
            with renewing():
                if self._home is home:
                    self._finalizer.detach()
                    self._renew()
        return self._home

    def reopen(self) -> None:
        """If it was closed, let the next call open it again."""
        with renewing():
            if self._is_closed:
                self._is_closed = False
                self._renew()

    def close(self) -> Home:
        """Open no home any more, and return the one that the caller has to close."""
        self._is_closed = True
        self._finalizer.detach()
        return self._home


def _close_dropped(home: Home, name: str) -> None:
    if not home.thread.is_inherited and not home.has_failed and home.stage is not Stage.UNUSED:
        home.thread.post(home.begin_closing)
        message = f"unclosed {name}: call close(), use it as a context manager, or keep one for the whole program"
        warnings.warn(message, ResourceWarning, stacklevel=1)
