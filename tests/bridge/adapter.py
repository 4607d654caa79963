"""Runs a test that was written for Trio through a face.

In the tests' modules, `open_connection` and its like are replaced. Each task of the test gets an asyncio task or a
thread, which makes its calls. A handler is called by the face, and then continues in the test's run.
"""

import asyncio
import inspect
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from importlib import import_module
from types import SimpleNamespace

import outcome
import pytest
import trio

import trio_extreme
from tests.bridge.lockstep import (
    CANCELLED,
    ForeignClock,
    Job,
    Lockstep,
    TrioJob,
    foreign_connect,
    stay_awake,
    wait_until_others_sleep,
)
from trio_extreme import Handlers, blocking
from trio_extreme.bridge.cancel_scopes import Cancelled
from trio_extreme.bridge.wrappers import Wrapper
from trio_extreme.listeners.handlers import ignore

REPLACED = ["open_connection", "open_admin", "Aggregates", "Listener", "GroupListener", "FanoutListener"]
STAY_ON_TRIO = {"initial", "evolve", "key", "on_error"}
"""The arguments whose functions a face calls in Trio's thread."""
NEVER_REFUSED = {"__aexit__", "ack", "nak"}
"""The methods that do their work for a task that is cancelled."""

current_job = ContextVar("current_job")


async def run_through(face, test):
    """Run a test, with its fixtures, through the face of this name."""
    adapter = {"aio": AsyncioAdapter, "blocking": BlockingAdapter}[face](import_module(f"trio_extreme.{face}"))
    clock = trio.lowlevel.current_clock()
    trio.lowlevel.add_instrument(Lockstep())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("trio_extreme.bridge.thread.RealClock", partial(ForeignClock, adapter.token, clock))
        patch.setattr("trio_extreme.bridge.wakeup_socket.time", SimpleNamespace(sleep=stay_awake))
        for module in [module for name, module in sys.modules.items() if name.startswith("tests.")]:
            for name in REPLACED:
                if vars(module).get(name) is getattr(trio_extreme, name):
                    patch.setattr(module, name, partial(adapter.call_plain, getattr(adapter.face, name)))
        try:
            await test()
        finally:
            adapter.close()


class OnTrio:
    """An object of a face that looks like its namesake on Trio."""

    def __init__(self, adapter, target):
        self._adapter, self._target = adapter, target

    def __repr__(self):
        return repr(self._target)

    def __getattr__(self, name):
        member = getattr(self._target, name)
        if inspect.iscoroutinefunction(getattr(self._target._original, name)):
            return partial(self._adapter.call, self._target, name)
        return partial(self._adapter.call_plain, member) if inspect.ismethod(member) else member

    async def __aenter__(self):
        await self._adapter.call(self._target, "__aenter__")
        return self

    async def __aexit__(self, *error):
        await self._adapter.call(self._target, "__aexit__", *error)  # noqa: ASYNC102 - it waits for the face

    def __aiter__(self):
        return self

    async def __anext__(self):
        return await self._adapter.call(self._target, "__anext__")


class InFace:
    """A function of the test that looks like one for the face."""

    def __init__(self, adapter, function):
        self._adapter, self._function = adapter, function
        # Messages name the function that a wrapper stands for.
        self.__wrapped__ = function
        with suppress(ValueError):
            self.__signature__ = inspect.signature(function, follow_wrapped=False)

    def __repr__(self):
        return repr(self._function)

    def __call__(self, *args):
        result = self._function(*map(self._adapter.for_test, args))
        return self._adapter.wait_for(TrioJob(self._adapter.token, result)) if inspect.isawaitable(result) else result


class HandlersInFace(Handlers):
    """`Handlers` of the test, whose functions look like those for the face."""

    def __init__(self, adapter, handlers):
        vars(self).update(vars(handlers), _adapter=adapter, _handlers=handlers)

    def _find(self, event):
        handler, event = self._handlers._find(event)
        return (handler if handler is ignore else InFace(self._adapter, handler)), event


class Adapter:
    """What the adapters of both APIs share. Create it in the test's run."""

    def __init__(self, face):
        self.face = face
        self.token = trio.lowlevel.current_trio_token()
        self.workers = {}

    def for_test(self, value):
        return OnTrio(self, value) if isinstance(value, Wrapper) else value

    def for_face(self, value, name=None):
        if isinstance(value, OnTrio):
            return value._target
        if name == "connect" and value is not None:
            return foreign_connect(self.token, value)
        if name == "task_status":
            return SimpleNamespace(started=partial(self.token.run_sync_soon, value.started))
        if type(value) is Handlers:
            return HandlersInFace(self, value)
        is_generator = inspect.isgeneratorfunction(value) or inspect.isasyncgenfunction(value)
        is_called_back = callable(value) and not isinstance(value, type) and name not in STAY_ON_TRIO
        return InFace(self, value) if is_called_back and not is_generator else value

    def bind(self, function, args, options):
        return partial(function, *map(self.for_face, args), **{k: self.for_face(v, k) for k, v in options.items()})

    def call_plain(self, function, /, *args, **options):
        return self.for_test(self.bind(function, args, options)())

    async def call(self, target, name, /, *args, **options):
        if name not in NEVER_REFUSED:
            await trio.lowlevel.checkpoint_if_cancelled()
        job = self.start(trio.lowlevel.current_task(), self.bind(self.method(target, name), args, options))
        # As on Trio, the call takes its first step before any other task of the test runs.
        wait_until_others_sleep()
        return self.for_test(await job.wait())


class AsyncioJob(Job):
    def __init__(self, loop, function):
        super().__init__()
        self._loop, self._function = loop, function
        self._task, self._is_stopped = None, False

    def stop(self):
        self._loop.call_soon_threadsafe(self._cancel)

    def _cancel(self):
        self._is_stopped = True
        if self._task is not None and not self.done():
            self._task.cancel()

    async def run(self):
        self._task = asyncio.current_task()
        if self._is_stopped:
            self._loop.call_soon(self._cancel)
        result = await outcome.acapture(self._function)
        self.set_result(CANCELLED if self._task.uncancel() == 0 and _is_cancellation(result) else result)


def _is_cancellation(result):
    return isinstance(getattr(result, "error", None), asyncio.CancelledError)


class AsyncioAdapter(Adapter):
    def __init__(self, face):
        super().__init__(face)
        self._loop = asyncio.new_event_loop()
        self._tasks = []
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self):
        self._loop.run_forever()
        for jobs in self.workers.values():
            jobs.put_nowait(None)
        for task in self._tasks:
            self._loop.run_until_complete(task)
        self._loop.close()

    def close(self):
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()

    method = staticmethod(getattr)

    def start(self, task, function):
        job = AsyncioJob(self._loop, function)
        self._loop.call_soon_threadsafe(self._receive, task, job)
        return job

    def _receive(self, task, job):
        async def work(jobs):
            while job := await jobs.get():
                await job.run()

        if task not in self.workers:
            self.workers[task] = asyncio.Queue()
            self._tasks.append(self._loop.create_task(work(self.workers[task])))
        self.workers[task].put_nowait(job)

    async def wait_for(self, job):
        done = asyncio.wrap_future(job)
        while not done.done():
            try:
                await asyncio.shield(done)
            except asyncio.CancelledError:  # noqa: ASYNC103 - it is passed on
                job.stop()
        if job.result() is CANCELLED:
            raise asyncio.CancelledError
        return job.result().unwrap()


class BlockingJob(Job):
    def __init__(self, function):
        super().__init__()
        self._function, self.scope = function, blocking.CancelScope()
        #: The handlers that it has started. They stop with it, like one that waits for a call of the connection.
        self.handlers = set()

    def stop(self):
        self.scope.cancel()
        for job in self.handlers.copy():
            job.stop()

    def run(self):
        current_job.set(self)
        result = outcome.capture(self._run_in_scope)
        self.set_result(CANCELLED if self.scope.cancelled_caught else result)

    def _run_in_scope(self):
        with self.scope:
            try:
                return self._function()
            except StopIteration:
                raise StopAsyncIteration from None


class BlockingAdapter(Adapter):
    def close(self):
        for worker in self.workers.values():
            worker.shutdown()

    @staticmethod
    def method(target, name):
        return getattr(target, name.replace("__a", "__"))

    def start(self, task, function):
        job = BlockingJob(function)
        if task not in self.workers:
            self.workers[task] = ThreadPoolExecutor(1)
        self.workers[task].submit(job.run)
        return job

    def wait_for(self, job):
        caller = current_job.get()
        caller.handlers.add(job)
        if caller.scope.cancel_called:
            job.stop()
        result = job.result()
        caller.handlers.remove(job)
        if result is CANCELLED:
            raise Cancelled(caller.scope)
        return result.unwrap()
