"""Runs the `async with` block of a connection or an `Admin` in a task of Trio's background thread.

On Trio, a connection works only inside its block, which one task must enter and leave. Users of the asyncio and
blocking APIs have no Trio task, so a `BlockRunner` stays inside the block for them. `lifecycle.py` creates the runners.
The first call (`calls.py`) makes a runner enter its block, and closing the connection makes it leave.

Rule 1: a runner enters its block at most once. Reopening needs a new runner.
Rule 2: calls that wait for the block to open continue in the order in which they came.
Rule 3: no call outlives the block for long. Calls get a moment to fail by themselves, and are then cancelled.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from contextvars import Context
from enum import Enum, auto
from typing import Any

import trio

from trio_extreme.bridge.thread import Job, State, TrioThread
from trio_extreme.engine.failures import copy_error
from trio_extreme.errors import ConnectionClosed, TrioExtremeError

_TIME_TO_FAIL = 0.1
"""Seconds that calls get to end by themselves after the block."""


class Stage(Enum):
    """The progress of opening. A block keeps its stage when it fails or is closed."""

    UNUSED = auto()
    OPENING = auto()
    ENTERED = auto()


class BlockRunner(Job):
    """One attempt to open, in one process. The first call that needs the block enters it.

    Its coroutines and `begin_closing` are for Trio's thread.
    """

    def __init__(self, *, is_closed: bool = False) -> None:
        self.thread = TrioThread()
        self.block: Callable[[], AbstractAsyncContextManager[Any]]
        self.stage = Stage.UNUSED
        #: For `aio`, the loop of the latest caller.
        self.caller: Any = None
        #: For each call that the end of the block cancels: the function that does so, and an event for its end.
        self.calls: dict[Callable[[], None], trio.Event] = {}
        #: The functions of `post_in_order` that have not run yet. Any thread may ask whether there are some.
        self.posted_calls: set[object] = set()
        self._is_closed = is_closed
        # The error that ended the block before it was closed.
        self._failure: Exception | None = None
        self._scope = trio.CancelScope()
        self._queue = trio.StrictFIFOLock()
        self._answered = trio.Event()
        self._closing = trio.Event()
        self._left = trio.Event()

    @property
    def has_failed(self) -> bool:
        return self._failure is not None or self.thread.state is State.FAILED

    def check_process(self) -> None:
        if self.thread.is_inherited:
            raise ConnectionClosed(
                "this object belongs to the process that has forked, and cannot be used in the child: create a new "
                "subscription, reader or transaction from the connection"
            )

    def error(self) -> Exception:
        """Return the error of a call that the end of the block has cut short."""
        if self._failure is None:
            return ConnectionClosed("the connection's block was left")
        return copy_error(self._failure) if isinstance(self._failure, TrioExtremeError) else self._failure

    async def open(self, context: Context) -> None:
        """Enter the block in this context, unless that has happened, and wait for it. Raises if it cannot be entered.

        Calls return in the order in which they came.
        """
        if self.stage is Stage.UNUSED and not self._is_closed:
            self.stage = Stage.OPENING
            self.context = context
            self.thread.post(self)
        if self.stage is Stage.OPENING or self._queue.locked():
            await self._wait_in_order()
        if self.stage is not Stage.ENTERED:
            raise self.error()

    def post_in_order(self, function: Callable[[], object]) -> None:
        """Have Trio's thread call a function after the earlier calls have begun. This does not open the block."""

        def call() -> None:
            try:
                function()
            finally:
                self.posted_calls.discard(call)

        self.posted_calls.add(call)
        is_open = self.stage is Stage.ENTERED and not self._queue.locked()
        self.thread.post(call if is_open else _QueuedFunction(self._follow_waiting_calls, call))

    async def _follow_waiting_calls(self) -> None:
        if self._queue.locked():
            await self._wait_in_order()

    async def _wait_in_order(self) -> None:
        # An event alone would wake the calls in a random order.
        try:
            self._queue.acquire_nowait()
        except trio.WouldBlock:
            await self._queue.acquire()
        try:
            await self._answered.wait()
        finally:
            self._queue.release()

    def begin_closing(self, *, hurry: bool = False) -> None:
        self._is_closed = True
        self._closing.set()
        if hurry or self.stage is not Stage.ENTERED:
            self._scope.cancel()

    async def close(self, *, hurry: bool) -> None:
        """Leave the block, and wait until the calls that it had have ended, even if this is cancelled."""
        is_first = not self._is_closed
        self.begin_closing(hurry=hurry)
        if self.stage is not Stage.UNUSED:
            with trio.CancelScope(shield=True):
                await self._left.wait()
        if is_first and self.stage is Stage.ENTERED and self._failure is not None:
            raise self._failure

    async def run(self) -> None:
        try:
            await self._hold()
        finally:
            self._answered.set()
            self._left.set()

    async def _hold(self) -> None:
        try:
            with self._scope:
                async with self.block():
                    self.stage = Stage.ENTERED
                    self._answered.set()
                    await self._closing.wait()
        except Exception as error:  # noqa: BLE001 - the calls raise it
            self._failure = error
        self._answered.set()
        # Calls that waited for the server are about to raise errors that say whether they may have changed something.
        with trio.move_on_after(_TIME_TO_FAIL):  # noqa: ASYNC912 - mostly there is no call
            for ended in list(self.calls.values()):
                await ended.wait()
        # Others, such as a paused listener, would stay.
        calls = self.calls.copy()
        for cancel in calls:
            cancel()
        for ended in calls.values():
            await ended.wait()

    def end(self) -> None:
        """Do nothing: only calls wait for the block."""

    def fail(self, error: Exception) -> None:
        """Do nothing: the calls fail too."""


class _QueuedFunction(Job):
    """Calls a function when its turn has come."""

    def __init__(self, wait_for_turn: Callable[[], Awaitable[None]], function: Callable[[], object]) -> None:
        self.context = Context()
        self._wait_for_turn = wait_for_turn
        self._function = function

    async def run(self) -> None:
        await self._wait_for_turn()
        self._function()

    def end(self) -> None:
        """Do nothing: nobody waits for the function."""

    def fail(self, error: Exception) -> None:
        """Do nothing: the earlier calls fail too."""
