"""Calls from asyncio: how they wait, and where their callbacks run."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any

from trio.lowlevel import Task

from trio_extreme.faces.calls import Call, Callback
from trio_extreme.faces.home import Home
from trio_extreme.faces.pacing import pace
from trio_extreme.faces.task_callers import TaskCaller
from trio_extreme.listeners.handlers import check_awaitable
from trio_extreme.reading.persistent_takers import frame_of

_serving: dict[asyncio.Task[Any] | None, Task] = {}
"""The tasks that run a callback, each with the Trio task that waits for it."""


class AsyncioCallback(Callback):
    """A function that an asyncio task runs."""

    call: AsyncioCall

    async def _call(self) -> Any:
        try:
            return await super()._call()
        except asyncio.CancelledError as error:
            if self.is_interrupted or self.call.is_being_cancelled:
                raise
            # Passed on, it would end the caller's task as if that had been cancelled, which nobody reports.
            raise RuntimeError(  # noqa: ASYNC104 - no Trio
                "your function raised CancelledError, although the call that runs it was not cancelled: something "
                "else has cancelled a task or future that it awaited"
            ) from error

    def _withdraw(self) -> None:
        self.call.withdraw(self)


class _Mirror:
    """The asyncio task that runs the callbacks of one Trio task, so that a transaction stays in one task."""

    def __init__(self, context: Context, ended: Callable[[_Mirror], None]) -> None:
        self.callbacks: asyncio.Queue[Callback | None] = asyncio.Queue()
        self._running: Callback | None = None
        self._context = context.copy()
        self._ended = ended
        self._start()

    def _start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._serve(), name="trio_extreme", context=self._context)
        # `asyncio.run` cancels every task at its end, even one that has not begun.
        self._task.add_done_callback(lambda task: self._start() if task.cancelled() else self._ended(self))

    async def _serve(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        while True:
            while task.uncancel():
                pass
            try:
                callback = await self.callbacks.get()
            except asyncio.CancelledError:  # noqa: ASYNC103 - the call is cancelled too, and needs this task to clean up
                continue  # noqa: ASYNC104
            if callback is None:
                return
            self._running, _serving[task] = callback, callback.task
            await callback.run()
            self._running = None
            del _serving[task]
            pace(callback.call.home.thread, task.get_loop())

    def interrupt(self, callback: Callback) -> None:
        if self._running is callback:
            callback.is_interrupted = True
            self._task.cancel()

    def end(self) -> None:
        if self._running is not None:
            # Trio's thread has crashed.
            self.interrupt(self._running)
        self.callbacks.put_nowait(None)


class AsyncioCall(Call):
    """A call that an asyncio task awaits."""

    module = "trio_extreme.aio"
    caller = TaskCaller
    callback = AsyncioCallback

    _loop: asyncio.AbstractEventLoop

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._by_task: dict[Task, _Mirror] = {}
        self._mirrors: set[_Mirror] = set()
        self._messages: tuple[Callable[[], object], ...] = ()
        self._is_over = False
        self._woken: asyncio.Future[None] | None = None
        # The task that waits, and its requests to cancel from before this call.
        self._waiter: asyncio.Task[Any] | None = None
        self._cancelling = 0

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        return self._loop

    @property
    def is_being_cancelled(self) -> bool:
        """True if the caller was cancelled, even if it has not run since, as at the end of `asyncio.run`."""
        return self.interruption is not None or (
            self._waiter is not None and self._waiter.cancelling() > self._cancelling
        )

    async def wait(self) -> Any:
        try:
            self._loop = loop = asyncio.get_running_loop()
        except RuntimeError:
            msg = "trio_extreme.aio needs asyncio: use trio_extreme itself on Trio, or else trio_extreme.blocking"
            raise RuntimeError(msg) from None
        self._waiter = task = asyncio.current_task()
        self._parent, self._cancelling = _serving.get(task), task.cancelling() if task else 0
        self.home.caller = loop
        self.start()
        pace(self.home.thread, loop)
        while not self._is_over or self._mirrors:
            self._woken = loop.create_future()
            try:
                await self._woken
            except asyncio.CancelledError as cancellation:  # noqa: ASYNC103 - `_outcome` raises it
                self.interrupt(cancellation)
            if self._messages:
                self._call_messages()
        self._waiter = None
        return self._outcome()

    def _call_messages(self) -> None:
        """Call them in the caller's task, which anyio's `task_status.started` needs."""
        messages, self._messages = self._messages, ()
        try:
            for message in messages:
                message()
        except Exception as error:  # noqa: BLE001 - `_outcome` raises it
            self.interrupt(error)

    @staticmethod
    def complete(coroutine: Coroutine[Any, Any, Any]) -> Any:
        return coroutine

    @staticmethod
    async def checkpoint() -> None:
        await asyncio.sleep(0)

    @staticmethod
    def is_nested() -> bool:
        return asyncio.current_task() in _serving

    @staticmethod
    def cancellation() -> BaseException:
        return asyncio.CancelledError()

    @staticmethod
    async def result_of(function: object, returned: Any, argument: str) -> Any:
        check_awaitable(returned, function, argument)
        return await returned

    @staticmethod
    async def enter(manager: Any) -> Any:
        return await manager.__aenter__()

    @staticmethod
    async def leave(manager: Any, error: BaseException | None) -> Any:
        if error is None:
            return await manager.__aexit__(None, None, None)
        return await manager.__aexit__(type(error), error, error.__traceback__)

    @classmethod
    async def call_aside(cls, home: Home, function: Callable[[], Any]) -> Any:
        async def ask() -> Any:
            return await cls.result_of(function, function(), "get_credentials")

        call = cls(home, ask)
        call._loop = home.caller
        try:
            return await AsyncioCallback(call, ask).wait()
        except BaseException as error:
            if error is not call.interruption:
                raise
            # No caller is there to raise it, and it would end Trio's thread.
            raise RuntimeError(f"get_credentials was interrupted by {type(error).__name__}") from error  # noqa: ASYNC104
        finally:
            call.end()

    def send(self, callback: Callback) -> None:
        try:
            self._loop.call_soon_threadsafe(self._receive, callback)
        except RuntimeError as error:
            callback.fail(error)

    def withdraw(self, callback: Callback) -> None:
        """Interrupt a callback if it is running."""
        self._soon(partial(self._interrupt_callback, callback))

    def tell(self, function: Callable[[], object]) -> None:
        self._soon(partial(self._receive_message, function))

    def end(self) -> None:
        self._soon(self._end_mirrors)

    def _soon(self, function: Callable[[], object]) -> None:
        # A call that was only started has no loop, and a loop that was closed has no caller any more.
        with suppress(AttributeError, RuntimeError):
            self._loop.call_soon_threadsafe(function)

    def _receive(self, callback: Callback) -> None:
        if callback.task not in self._by_task:
            for ended in [task for task in self._by_task if frame_of(task) is None]:
                self._by_task.pop(ended).end()
            self._by_task[callback.task] = mirror = _Mirror(self.context, self._forget)
            self._mirrors.add(mirror)
        self._by_task[callback.task].callbacks.put_nowait(callback)

    def _receive_message(self, function: Callable[[], object]) -> None:
        self._messages += (function,)
        self._wake()

    def _interrupt_callback(self, callback: Callback) -> None:
        if mirror := self._by_task.get(callback.task):
            mirror.interrupt(callback)

    def _end_mirrors(self) -> None:
        self._is_over = True
        while self._by_task:
            self._by_task.popitem()[1].end()
        self._wake()

    def _forget(self, mirror: _Mirror) -> None:
        self._mirrors.discard(mirror)
        self._wake()

    def _wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)
