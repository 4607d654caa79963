"""The spare task, which shortens each of a series of calls.

A task that has finished its call waits for a bell, and runs the next call in the step in which it wakes. Trio's token
and a new task would take two steps.
"""

from __future__ import annotations

import socket
import types
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from contextvars import Context
from typing import Any, NamedTuple, Self

import trio


class Work(NamedTuple):
    """A coroutine function, its context variables, and what is called after it."""

    function: Callable[[], Coroutine[Any, Any, None]]
    context: Context
    then: Callable[[], object]

    @types.coroutine
    def run(self) -> Generator[Any, Any, None]:
        """Await the function in its context. A change of `task.context` would count only from the next step."""
        step = self.context.run
        send = self.function().send
        answer = None
        while True:
            try:
                trap = step(send, answer)
            except StopIteration:
                return
            answer = yield trap


class Spare:
    """The place of the spare task in one run of Trio."""

    def __init__(self, call_posted: Callable[[], None]) -> None:
        #: While this is true, `ring` leads to a call of `call_posted`.
        self.is_waiting = False
        self.sockets = self._ear, self._bell = socket.socketpair()
        self._call_posted = call_posted
        self._is_free = False
        self._work: Work | None = None
        for each in self.sockets:
            each.settimeout(0)
        # Only on Windows are they TCP sockets, which would hold a byte back.
        with suppress(OSError):
            self._bell.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for each in self.sockets:
            each.close()

    def ring(self) -> None:
        """Wake the spare task, from any thread."""
        # If the buffer is full, it has been rung.
        with suppress(BlockingIOError):
            self._bell.send(b"!")

    def take(self, work: Work) -> bool:
        """Give work to the spare task, if it is awake and has none yet."""
        if not self._is_free:
            return False
        self._is_free, self._work = False, work
        return True

    async def wait_for_work(self) -> Work:
        """Be the spare task."""
        while self._work is None:
            self.is_waiting = True
            await trio.lowlevel.wait_readable(self._ear)
            with suppress(BlockingIOError):
                self._ear.recv(4096)
            # First, so that whoever has seen it true has posted in time.
            self.is_waiting = False
            self._is_free = True
            self._call_posted()
            self._is_free = False
        work, self._work = self._work, None
        return work
