"""Calls from asyncio: how they wait, where their callbacks run, and how Trio's thread gets its turn."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from functools import partial
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

from trio.lowlevel import Task

from trio_extreme.faces.calls import Call, Callback
from trio_extreme.faces.home import Home
from trio_extreme.faces.takers import Caller
from trio_extreme.listeners.handlers import check_awaitable
from trio_extreme.reading.persistent_takers import frame_of
from trio_extreme.reading.readers import TURN

_SHORTEST_REST, _LONGEST_REST = 0.001, 0.1
"""Seconds between two turns that Trio's thread is given, while the loop is busy and while it is not."""

_BUSY = 0.25
"""The share of the time that a loop computes from which it counts as busy."""

_serving: dict[asyncio.Task[Any] | None, Task] = {}
"""The tasks that run a callback, each with the Trio task that waits for it."""

_paced: WeakKeyDictionary[Home, WeakSet[asyncio.AbstractEventLoop]] = WeakKeyDictionary()
"""The loops that give way to the thread of each connection."""


class _Cancellations:
    """Replaces the `cancel` of one task, and counts. An expired `asyncio.timeout` leaves no other trace."""

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self.count = 0
        self._task = ref(task)

    def __call__(self, msg: Any = None) -> bool:
        self.count += 1
        task = self._task()
        return task is not None and type(task).cancel(task, msg)


class TaskCaller(Caller):
    """An asyncio task."""

    key: asyncio.Task[Any]

    def __init__(self, frame: FrameType) -> None:
        super().__init__(frame)
        self.frame = getattr(self.key.get_coro(), "cr_frame", frame)

    current = staticmethod(asyncio.current_task)

    def interruptions(self) -> object:
        cancel: object = self.key.cancel
        if not isinstance(cancel, _Cancellations):
            cancel = _Cancellations(self.key)
            try:
                self.key.cancel = cancel  # type: ignore[method-assign]
            except AttributeError:
                return object()
        return cancel.count

    @property
    def has_ended(self) -> bool:
        return self.key.done()

    @property
    def has_returned(self) -> bool:
        return self.key.done() and not self.key.cancelled() and self.key.exception() is None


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

    def interrupt(self, callback: Callback) -> None:
        if self._running is callback:
            callback.is_interrupted = True
            self._task.cancel()


class AsyncioCall(Call):
    """A call that an asyncio task awaits."""

    module = "trio_extreme.aio"
    caller = TaskCaller

    _loop: asyncio.AbstractEventLoop

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._by_task: dict[Task, _Mirror] = {}
        self._mirrors: set[_Mirror] = set()
        self._messages: tuple[Callable[[], object], ...] = ()
        self._is_over = False
        self._woken: asyncio.Future[None] | None = None

    async def wait(self) -> Any:
        try:
            self._loop = loop = asyncio.get_running_loop()
        except RuntimeError:
            msg = "trio_extreme.aio needs asyncio: use trio_extreme itself on Trio, or else trio_extreme.blocking"
            raise RuntimeError(msg) from None
        self._parent = _serving.get(asyncio.current_task())
        self.home.caller = loop
        self.start()
        if loop not in _paced.get(self.home, ()):
            _paced.setdefault(self.home, WeakSet()).add(loop)
            _pace(self.home, loop)
        while not self._is_over or self._mirrors:
            self._woken = loop.create_future()
            try:
                await self._woken
            except asyncio.CancelledError as cancellation:  # noqa: ASYNC103 - `_outcome` raises it
                self.interrupt(cancellation)
            if self._messages:
                self._call_messages()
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
            return await Callback(call, ask).wait()
        except BaseException as error:
            if error is not call.interruption:
                raise
            # No caller is there to raise it, and it would end Trio's thread.
            raise RuntimeError(f"get_credentials was interrupted by {type(error).__name__}") from error  # noqa: ASYNC104
        finally:
            call._ended()

    def send(self, callback: Callback) -> None:
        try:
            self._loop.call_soon_threadsafe(self._receive, callback)
        except RuntimeError as error:
            callback.fail(error)

    def withdraw(self, callback: Callback) -> None:
        self._soon(partial(self._interrupt_callback, callback))

    def tell(self, function: Callable[[], object]) -> None:
        self._soon(partial(self._receive_message, function))

    def _ended(self) -> None:
        self._soon(self._end_mirrors)

    def _soon(self, function: Callable[[], object]) -> None:
        # A call that was only started has no loop, and a loop that was closed has no caller any more.
        with suppress(AttributeError, RuntimeError):
            self._loop.call_soon_threadsafe(function)

    def _receive(self, callback: Callback) -> None:
        if callback.task not in self._by_task:
            for ended in [task for task in self._by_task if frame_of(task) is None]:
                self._by_task.pop(ended).callbacks.put_nowait(None)
            self._by_task[callback.task] = mirror = _Mirror(self._context, self._forget)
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
            self._by_task.popitem()[1].callbacks.put_nowait(None)
        self._wake()

    def _forget(self, mirror: _Mirror) -> None:
        self._mirrors.discard(mirror)
        self._wake()

    def _wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)


def _pace(home: Home, loop: asyncio.AbstractEventLoop) -> None:
    """Block the loop now and then until Trio has done its work, as long as its thread runs.

    A busy loop drops Python's lock for microseconds at each `select`, and has it back before another thread wakes. That
    restarts the other thread's timer, so it would never run, and the server would miss its heartbeats.
    """

    def give_way(rest: float, began: float, computed: float) -> None:
        is_busy = time.thread_time() - computed > _BUSY * (time.monotonic() - began)
        if is_busy or rest == _LONGEST_REST:
            home.thread.give_way(TURN)
        if not home.thread.is_running:
            _paced[home].discard(loop)
        else:
            plan(_SHORTEST_REST if is_busy else min(2 * rest, _LONGEST_REST))

    def plan(rest: float) -> None:
        loop.call_later(rest, give_way, rest, time.monotonic(), time.thread_time(), context=Context())

    plan(_SHORTEST_REST)
