"""Blocking functions that run elsewhere, while a Trio task waits."""

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.net.threads import start_thread

type Start = Callable[[Callable[[], Any]], Future[Any]]
"""Starts a blocking function. Any thread may call it. It raises `RuntimeError` if the function has nowhere to run."""


def start_in_thread[T](function: Callable[[], T]) -> Future[T]:
    """Start a function at once. Queueing behind the program's other threads would look like a frozen process."""
    return start_thread(partial(copy_context().run, function), "trio_extreme store")


class Job[T]:
    """A running function. Unlike `trio.to_thread.run_sync`, it can be waited for again after a cancellation."""

    def __init__(self, function: Callable[[], T], start: Start = start_in_thread) -> None:
        self.done = trio.Event()
        try:
            self._future: Future[T] = start(function)
        except RuntimeError as error:
            raise DatabaseUnavailable(f"the store cannot call its database: {error}") from error
        # A method of the job would form a cycle, which keeps the result until the garbage collector runs.
        self._future.add_done_callback(partial(_wake, trio.lowlevel.current_trio_token(), self.done))

    def result(self) -> T:
        """Return what the function returned, or raise what it raised."""
        if not self._future.done():
            raise DatabaseUnavailable(self._why_given_up)
        if self._future.cancelled():
            raise DatabaseUnavailable("asyncio has cancelled a database call")
        return self._future.result()

    def give_up(self, reason: str, then: Callable[[], object]) -> None:
        """End the wait for a function that cannot be interrupted, and call `then` whenever it ends, in any thread."""
        self._why_given_up = reason
        self._future.add_done_callback(lambda _: then())
        self.done.set()

    def abandon(self, dispose: Callable[[T], object]) -> None:
        """Pass the result to a function whenever it comes, in any thread."""

        def dispose_of_result(future: Future[T]) -> None:
            if not future.cancelled() and future.exception() is None:
                dispose(future.result())

        self._future.add_done_callback(dispose_of_result)


def _wake(token: trio.lowlevel.TrioToken, done: trio.Event, _: object) -> None:
    with suppress(trio.RunFinishedError):
        token.run_sync_soon(done.set)
