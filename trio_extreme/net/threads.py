"""Runs blocking functions in threads, also in a process that was forked without Python's hooks, as uWSGI's workers are.

Trio keeps its idle worker threads in a pool, which only those hooks empty. Without them, the child inherits the pool
but not the threads, and waking one of those crashes Python.

Rule 1: such a child never uses Trio's pool.
Rule 2: opening a connection leaves no idle thread, because modules do that at import, just before the fork. An idle
thread can crash the child even if nothing wakes it, because Python's list of waiting threads points into its stack.
"""

import os
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from threading import Thread
from typing import Any

import trio

_pool_owner = os.getpid()
"""The process whose threads are in Trio's pool."""


def can_use_pool() -> bool:
    """Return whether `trio.to_thread.run_sync` is safe in this process."""
    return _pool_owner == os.getpid()


def start_thread[T](function: Callable[[], T], name: str) -> Future[T]:
    """Start a function at once, in a thread of Trio's pool if possible. Raises `RuntimeError` if no thread starts."""
    if not can_use_pool():
        return _start_new_thread(function, name)

    def deliver(outcome: Any) -> None:
        if hasattr(outcome, "value"):
            future.set_result(outcome.value)
        else:
            future.set_exception(outcome.error)

    future: Future[T] = Future()
    trio.lowlevel.start_thread_soon(function, deliver, name)
    return future


async def run_in_new_thread[T](function: Callable[[], T], limiter: trio.CapacityLimiter) -> T:
    """Call a function with the task's context variables, in a thread that then ends.

    Cancellation ends the wait, but the function goes on, and keeps its token of the limiter until it returns.
    """
    done, run = trio.Event(), trio.lowlevel.current_trio_token()

    def finish() -> None:
        limiter.release_on_behalf_of(done)
        done.set()

    def report(_: object) -> None:
        with suppress(trio.RunFinishedError):
            run.run_sync_soon(finish)

    await limiter.acquire_on_behalf_of(done)
    try:
        future = _start_new_thread(partial(copy_context().run, function), "trio_extreme worker")
    except RuntimeError:
        finish()
        raise
    future.add_done_callback(report)
    await done.wait()
    try:
        return future.result()
    finally:
        # Without this, the frame and an error keep each other alive.
        del future


def _start_new_thread[T](function: Callable[[], T], name: str) -> Future[T]:
    def call() -> None:
        try:
            future.set_result(function())
        except BaseException as error:  # noqa: ASYNC103, BLE001 - `result` raises it
            future.set_exception(error)

    future: Future[T] = Future()
    # A daemon, so that a function that hangs does not hold up the exit.
    Thread(target=call, name=name, daemon=True, context=Context()).start()
    return future


def _own_pool() -> None:
    global _pool_owner  # noqa: PLW0603 - the pool is global too
    _pool_owner = os.getpid()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_own_pool)
