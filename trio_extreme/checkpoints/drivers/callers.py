"""Gives a store access to the program that calls through `aio` or `blocking`.

The library runs in Trio's background thread, but the user's code must run in the task or thread that made the call. A
callback is a function of the library that runs there, while a Trio task waits for it. The thread switch is expensive,
so one callback usually calls the handlers of many events.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, ClassVar, Protocol
lazy import asyncio

import trio

lazy from trio_extreme.checkpoints.sql.loan import Borrower


class Caller(Protocol):
    """A call through the asyncio or blocking API."""

    #: The public module of that API.
    module: ClassVar[str]

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The caller's loop, under asyncio."""

    @property
    def posted_calls(self) -> set[object]:
        """The calls such as `stop` that have returned, but that Trio's thread has yet to carry out."""
        ...

    def run_in_caller(self, function: Callable[[], Awaitable[Any]], *, is_concurrent: bool = False) -> Awaitable[Any]:
        """Await a function where the caller is. If it is concurrent, blocking code runs it in a worker thread."""
        ...

    def run_handlers(self, function: Callable[[], Awaitable[Any]], *, is_concurrent: bool = False) -> Awaitable[Any]:
        """Like `run_in_caller`, but the function can call a listener's handler, which then needs no thread switch."""
        ...

    def call_in_turn(self, calls: Iterable[tuple[Any, Any]], db: Any) -> Awaitable[Any]:
        """Inside `run_handlers`, call each function with its event and `db`, until one returns STOP."""
        ...

    async def is_cancelled(self) -> bool:
        """Inside a callback, return whether the caller was interrupted. A cancelled scope raises instead."""
        ...

    @property
    def borrower(self) -> Borrower:
        """The caller's task or thread, as the borrower of a database connection."""
        ...


current_caller: ContextVar[Any] = ContextVar("current_call")
"""The `Caller` that a Trio task works for. The asyncio and blocking APIs set it."""


def find_caller() -> Caller | None:
    """Return the call that this task works for, or None in a program on Trio."""
    caller: Caller | None = current_caller.get(None)
    return caller


def find_loop() -> asyncio.AbstractEventLoop | None:
    """Return the loop of asyncio that this task works for, if there is one."""
    caller = find_caller()
    return None if caller is None else caller.loop


async def until_loop_runs() -> None:
    """Under asyncio, wait until the caller's loop has had a turn."""
    loop = find_loop()
    if loop is None:
        await trio.lowlevel.checkpoint_if_cancelled()
        return
    ran = trio.Event()
    token = trio.lowlevel.current_trio_token()

    def answer() -> None:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(ran.set)

    # A closed loop has no turn left.
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(answer)
    await ran.wait()
