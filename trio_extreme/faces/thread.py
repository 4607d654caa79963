"""The thread in which Trio runs for one connection.

Rule 1: it runs exactly while it has tasks. An open connection is one of them. A call that comes later starts the thread
again, and so gets the answer that it would get on Trio after the block.
Rule 2: functions are called in the order in which they were posted.
"""

from __future__ import annotations

import atexit
import logging
import os
import socket
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any
from weakref import WeakSet

import trio

from trio_extreme.faces.spare import Spare, Work

logger = logging.getLogger("trio_extreme.connection")

_LAST_TURN = 0.1
"""Seconds for which a program that ends waits for acks that are about to be sent."""

_all: WeakSet[TrioThread] = WeakSet()


class TrioThread:
    """Runs functions and tasks for other threads."""

    def __init__(self) -> None:
        #: True after a fork, in the child, which has the thread's objects but not the thread.
        self.is_inherited = False
        #: Why Python started no thread, while the caller's own stands in for it. Tasks must then end without waiting.
        self.refusal: str | None = None
        # Reentrant, because a signal handler may post.
        self._lock = threading.RLock()
        self._posted: deque[Callable[[], object]] = deque()
        self._is_starting = False
        self._token: trio.lowlevel.TrioToken | None = None
        self._nursery: trio.Nursery
        self._spare: Spare
        self._thread: threading.Thread | None = None
        self._ending: threading.Thread | None = None
        self._tasks = 0
        self._sockets = _Sockets()
        self._idle = _Idle()
        _all.add(self)

    # --- for any thread

    @property
    def is_current(self) -> bool:
        return threading.current_thread() is self._thread

    @property
    def is_running(self) -> bool:
        return self._is_starting or self._token is not None

    def post(self, function: Callable[[], object]) -> None:
        """Have the thread call a function soon."""
        try:
            with self._lock:
                self._posted.append(function)
                if self._token is not None and self._spare.is_waiting:
                    self._spare.ring()
                elif self._token is not None:
                    self._token.run_sync_soon(self._call_posted, self._token)
                elif not self._is_starting:
                    self._start()
        except BaseException:
            with suppress(AttributeError):
                release_if_held(self._token._reentry_queue.lock)  # type: ignore[union-attr]  # noqa: SLF001
            release_if_held(self._lock)
            raise

    def _start(self) -> None:
        try:
            # A daemon, so that a connection that is never closed does not hold up the exit.
            threading.Thread(target=trio.run, args=[self._serve], name="trio_extreme", daemon=True).start()
        except RuntimeError as error:
            refusal = str(error)
            # Ctrl-C can make `start` raise an error about a lock, although the thread runs.
            if "new thread" not in refusal:
                raise
        else:
            self._is_starting = True
            return
        # Python 3.12 starts no thread in an `atexit` function, where programs close their connections.
        try:
            self.refusal, self._is_starting = refusal, True
            trio.run(self._serve)
        finally:
            self.refusal, self._is_starting = None, False
            self._token = self._thread = self._ending = None

    def give_way(self, seconds: float) -> None:
        """Block until Trio has nothing to do, for this long at most."""
        if (token := self._token) is not None:
            self._idle.event.clear()
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(trio.lowlevel.add_instrument, self._idle)
                self._idle.event.wait(seconds)

    def join_if_ending(self) -> None:
        """Wait for the thread if its last task has ended."""
        if self._ending is not None:
            self._ending.join()

    # --- for the thread itself

    def spawn(
        self, function: Callable[[], Coroutine[Any, Any, None]], context: Context, then: Callable[[], object]
    ) -> None:
        """Run a task. When `then` is called after it, `join_if_ending` knows whether it was the last."""
        self._tasks += 1
        work = Work(function, context.copy(), then)
        if not self._spare.take(work):
            Context().run(self._nursery.start_soon, self._work, work, self._spare)

    async def _work(self, work: Work, spare: Spare) -> None:
        while True:
            await work.run()
            self._tasks -= 1
            will_stay = self._tasks > 0 and not spare.is_waiting
            self._end_if_idle()
            if will_stay:
                # Set before the caller wakes, because its next call may follow at once.
                spare.is_waiting = True
            work.then()
            if not will_stay:
                return
            # The spare task keeps nothing of the user's alive.
            del work
            work = await spare.wait_for_work()

    async def _serve(self) -> None:
        trio.socket.set_custom_socket_factory(self._sockets)
        token = trio.lowlevel.current_trio_token()
        with Spare(partial(self._call_posted, token)) as spare:
            self._sockets.opened.update(spare.sockets)
            async with trio.open_nursery() as nursery:
                with self._lock:
                    # Ctrl-C in `post` can make it start two threads.
                    if self._token is not None:
                        return  # noqa: ASYNC121 - the nursery is empty
                    self._token, self._nursery, self._spare = token, nursery, spare
                    self._thread, self._is_starting = threading.current_thread(), False
                self._call_posted(token)
                await trio.sleep_forever()

    def _call_posted(self, token: trio.lowlevel.TrioToken) -> None:
        # A run that is ending must leave the functions to the next one.
        if token is not self._token:
            return
        while self._posted:
            try:
                self._posted.popleft()()
            except Exception:
                logger.exception("a call from another thread failed")
        self._end_if_idle()

    def _end_if_idle(self) -> None:
        if self._tasks:
            return
        with self._lock:
            if not self._posted:
                self._nursery.cancel_scope.cancel()
                self._token, self._ending = None, self._thread

    def disown(self) -> None:
        """In the child of a fork, close the copies of the sockets. That sends nothing while the parent has them."""
        self.is_inherited = True
        self._token, self._ending, self._is_starting = None, None, False
        for each in list(self._sockets.opened):
            each.close()


def release_if_held(lock: threading.RLock) -> None:
    """Release a lock after an exception in its `with`. Python 3.14 keeps it if Ctrl-C comes as the block begins."""
    with suppress(RuntimeError):
        lock.release()


class _Sockets(trio.abc.SocketFactory):
    """Makes the sockets of a run, and remembers them."""

    def __init__(self) -> None:
        self.opened: WeakSet[socket.socket] = WeakSet()

    def socket(
        self, family: int = socket.AF_INET, type: int = socket.SOCK_STREAM, proto: int = 0
    ) -> trio.socket.SocketType:
        plain = socket.socket(family, type, proto)
        self.opened.add(plain)
        return trio.socket.from_stdlib_socket(plain)


class _Idle(trio.abc.Instrument):
    """Reports once that no task is ready to run."""

    def __init__(self) -> None:
        self.event = threading.Event()

    def before_io_wait(self, timeout: float) -> None:
        if timeout > 0:
            trio.lowlevel.remove_instrument(self)
            self.event.set()


def _after_fork() -> None:
    for thread in list(_all):
        thread.disown()
    # Older releases of Trio would hand the next lookup of a name to a worker thread that only the parent has.
    with suppress(AttributeError):
        trio._core._thread_cache.THREAD_CACHE._idle_workers.clear()  # noqa: SLF001


@atexit.register
def _send_last_acks() -> None:
    for thread in list(_all):
        thread.give_way(_LAST_TURN)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
