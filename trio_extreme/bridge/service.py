"""Implements `run_listeners` of the asyncio and blocking APIs: listeners run in the background of a `with` block.

`RunningListeners` (`listeners/service/running.py`) decides how they start and stop, and lists its jobs. On Trio a
nursery runs those. Here each job is a call to Trio's background thread from a new asyncio task or thread, which runs
that job's handlers. `trio_extreme.aio` and `trio_extreme.blocking` call this file.

Rule 1: if a listener fails, the body of the block is cancelled, and the block raises the error.
Rule 2: the block ends only after all jobs have ended, even if it is cancelled or interrupted meanwhile.
"""

# ruff: noqa: SLF001 - the other half of `RunningListeners`, and of the wrappers

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from contextvars import copy_context
from functools import partial
from typing import Any

from trio_extreme.bridge.anyio_scopes import shield_if_repeated
from trio_extreme.bridge.block_runner import BlockRunner
from trio_extreme.bridge.cancel_scopes import CancelScope, current_scopes
from trio_extreme.bridge.classes import Classes
from trio_extreme.bridge.on_asyncio import AsyncioCall
from trio_extreme.bridge.on_threads import ThreadCall
from trio_extreme.bridge.wrappers import Wrapper
from trio_extreme.errors import InvalidArgument
from trio_extreme.listeners.service.running import RunningListeners

_Job = Callable[[], Awaitable[None]]


def _bind(
    classes: Classes, listeners: Sequence[Any], grace: float, start_timeout: float
) -> tuple[BlockRunner, RunningListeners, Wrapper]:
    kinds = tuple(classes[name] for name in ("Listener", "GroupListener", "FanoutListener", "Outbox", "Deadlines"))
    for listener in listeners:
        if not isinstance(listener, kinds):
            kind = f"{type(listener).__module__}.{type(listener).__name__}"
            raise InvalidArgument(f"each of listeners must be a listener of {kinds[0].__module__}, not a {kind}")
    running = RunningListeners([listener._bind()[1] for listener in listeners], grace, start_timeout)
    runner = listeners[0]._bind()[0]
    return runner, running, listeners[0]._wrap(runner, running)


@asynccontextmanager
async def run_on_asyncio(
    classes: Classes, listeners: Sequence[Any], grace: float, start_timeout: float
) -> AsyncIterator[Any]:
    runner, running, wrapper = _bind(classes, listeners, grace, start_timeout)
    loop = asyncio.get_running_loop()
    parent = asyncio.current_task()
    assert parent is not None
    is_open = True
    has_cancelled = False
    error = None

    def end_block() -> None:
        nonlocal has_cancelled
        has_cancelled = is_open and parent.cancel()

    async def host(job: _Job) -> None:
        try:
            await AsyncioCall(runner, job).wait()
        except asyncio.CancelledError, GeneratorExit, KeyboardInterrupt, SystemExit:
            raise
        except BaseException as failure:  # noqa: ASYNC103, BLE001 - of a handler, or the connection is not open
            running._fail(failure)

    running._on_failure = partial(loop.call_soon_threadsafe, end_block)
    tasks = [loop.create_task(host(job), name="trio_extreme") for job in running._jobs()]
    try:
        await AsyncioCall(runner, running._start).wait()
        running._raise_error()
        yield wrapper
    except BaseException as raised:  # noqa: ASYNC103, BLE001 - it is raised after the listeners have stopped
        error = raised
    is_open = False
    runner.thread.post(running._stop)
    cancellations = 0
    while not all(task.done() for task in tasks):
        try:
            await shield_if_repeated(asyncio.wait(tasks), cancellations)
        except asyncio.CancelledError as cancellation:  # noqa: ASYNC103 - as above
            error = cancellation
            cancellations += 1
    if has_cancelled:
        parent.uncancel()
    running._raise_error(error)
    if error is not None:
        raise error


@contextmanager
def run_on_threads(classes: Classes, listeners: Sequence[Any], grace: float, start_timeout: float) -> Iterator[Any]:
    runner, running, wrapper = _bind(classes, listeners, grace, start_timeout)
    scope = CancelScope()
    hosts = []
    error = None

    def host(job: _Job, done: threading.Event) -> None:
        # The scopes around the block end it, which must not cancel the listeners.
        current_scopes.set(())
        try:
            ThreadCall.complete(ThreadCall(runner, job).wait())
        except BaseException as failure:  # noqa: ASYNC103, BLE001 - as under asyncio, or from `sys.exit`
            running._fail(failure)
        finally:
            done.set()

    running._on_failure = scope.cancel
    try:
        for job in running._jobs():
            done = threading.Event()
            thread = threading.Thread(
                target=copy_context().run, args=(host, job, done), name="trio_extreme", daemon=True
            )
            thread.start()
            hosts.append((thread, done))
        with scope:
            ThreadCall.complete(ThreadCall(runner, running._start).wait())
            running._raise_error()
            yield wrapper
    except BaseException as raised:  # noqa: ASYNC103, BLE001 - it is raised after the listeners have stopped
        error = raised
    runner.thread.post(running._stop)
    for thread, done in hosts:
        # Not only `join`, which takes the thread for ended if a signal handler raises in it.
        while not done.is_set():
            try:
                done.wait()
            except BaseException as interruption:  # noqa: ASYNC103, BLE001 - as above
                error = interruption
        thread.join()
    running._raise_error(error)
    if error is not None:
        raise error
