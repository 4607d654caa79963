"""The thread that runs SQLite's statements for a handler on an asyncio loop or in the main thread.

Such a handler must not call SQLite itself, and a detour to Trio's thread costs much more than a short statement. So
the session of `SqliteCheckpoints` keeps a thread, to which the handler sends its statements directly.

Rule 1: only Trio's background thread starts it. Ctrl-C could interrupt a start in the handler's thread halfway, and
leave a thread that never ends.
Rule 2: sending a statement is one atomic step, without a lock that a signal handler could leave held.
"""

from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any

from trio_extreme.checkpoints.sql.loan import Borrower, Deliver
from trio_extreme.net.threads import start_thread


class StatementThread:
    """Calls functions one at a time, from `start` until `stop`."""

    def __init__(self) -> None:
        self.is_started = False
        self._jobs: SimpleQueue[tuple[Callable[[], object], Deliver] | None] = SimpleQueue()

    def start(self) -> None:
        """Start the thread, unless that is done. Raises `RuntimeError` if the system has no thread left."""
        if not self.is_started:
            start_thread(self._serve, "trio_extreme SQLite")
            self.is_started = True

    def stop(self) -> None:
        """Return the thread to Trio's pool, after the functions that it has received."""
        self._jobs.put(None)

    async def run[T](self, function: Callable[[], T], borrower: Borrower) -> T:
        """Call a function with the handler's context variables. An interruption ends the wait, but not the function."""
        in_context = partial(copy_context().run, function)
        value: T
        value, error = await borrower.receive(lambda deliver: self._jobs.put((in_context, deliver)))
        if error is None:
            return value
        try:
            raise error
        finally:
            # Without this, the frame and the error keep each other alive.
            del error

    def _serve(self) -> None:
        for function, deliver in iter(self._jobs.get, None):
            deliver(_capture(function))
            # An idle thread must not keep the parameters or the rows of its last statement.
            del function, deliver


def _capture(function: Callable[[], object]) -> tuple[Any, BaseException | None]:
    try:
        return function(), None
    except BaseException as error:  # noqa: ASYNC103, BLE001 - `run` raises it
        return None, error  # noqa: ASYNC104 - as above
