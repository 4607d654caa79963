"""Work that goes on when the wait for it is cancelled, so that a loop with a short timeout still makes progress."""

from collections.abc import Awaitable, Callable

import trio

from trio_extreme.engine.requests import RequestManager
from trio_extreme.net.cleanup import defers_ctrl_c


class BackgroundStep[T]:
    """Runs one step at a time in a task of the connection, and keeps its outcome until somebody waits for it.

    The task is the connection's, because a nursery of the subscription's own could not be used in an async generator.
    """

    def __init__(self, requests: RequestManager) -> None:
        self._requests = requests
        self._scope: trio.CancelScope | None = None
        self._done: trio.Event | None = None
        self._value: T | None = None
        self._error: Exception | None = None

    @property
    def pending(self) -> bool:
        """True if a step was started, and `run` has not returned its outcome yet."""
        return self._done is not None

    def start(self, step: Callable[[], Awaitable[T]]) -> None:
        """Start `step` without waiting for it, unless the connection has ended. None may be pending."""
        nursery = self._requests.nursery
        if nursery is not None and self._requests.ended is None:
            self._scope = trio.CancelScope()
            self._done = trio.Event()
            nursery.start_soon(self._work, step, self._scope, self._done)

    async def run(self, step: Callable[[], Awaitable[T]]) -> T | None:
        """Start `step` unless one is pending, and return or raise its outcome. Return None if the step was cancelled.

        Cancelling this call does not affect the step. Only one task at a time may wait.
        """
        if self._done is None:
            await trio.lowlevel.checkpoint_if_cancelled()
            self.start(step)
        if self._done is None:
            # The connection has no tasks any more, and the step raises the reason.
            return await step()
        await self._done.wait()
        value = self._value
        error = self._error
        self._scope = None
        self._done = None
        self._value = None
        self._error = None
        if error is None:
            return value
        try:
            raise error
        finally:
            # Without this, the frame and the error keep each other alive.
            del error

    def cancel(self) -> None:
        """Cancel the step, if one is running."""
        if self._scope is not None:
            self._scope.cancel()

    async def stop(self) -> None:  # noqa: ASYNC910 - mostly there is nothing to wait for
        """Cancel the step, and wait until it has released its request, even if the caller is cancelled."""
        self.cancel()
        if self._done is not None and not self._done.is_set():
            await _wait_shielded(self._done)

    @trio.lowlevel.enable_ki_protection
    async def _work(self, step: Callable[[], Awaitable[T]], scope: trio.CancelScope, done: trio.Event) -> None:
        try:
            with scope:
                self._value = await step()
        except Exception as error:  # noqa: BLE001 - `run` raises it
            self._error = error
        finally:
            done.set()


class SharedCall[T]:
    """Gives each caller the result of a call that begins after it has asked. Those who wait together share one."""

    def __init__(self, function: Callable[..., Awaitable[T]]) -> None:
        self._function = function
        self._turn = trio.Lock()
        self._begun = self._done = 0
        self._result: T

    async def __call__(self, *arguments: object, is_valid: Callable[[T], bool] | None = None) -> T:
        """Return the function's result. An earlier result serves too if `is_valid` accepts it."""
        begun = self._begun
        async with self._turn:
            if self._done <= begun and not (self._done and is_valid and is_valid(self._result)):
                self._begun += 1
                self._result = await self._function(*arguments)
                self._done = self._begun
            return self._result


@defers_ctrl_c
async def _wait_shielded(done: trio.Event) -> None:
    with trio.CancelScope(shield=True):
        await done.wait()
