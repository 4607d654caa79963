"""Calling a user's function that may turn out not to be asynchronous."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar

import trio

from trio_extreme.listeners.handlers import check_awaitable

on_behalf_of: ContextVar[trio.lowlevel.Task | None] = ContextVar("on_behalf_of", default=None)
"""In a call that a handler makes from another thread: the task that waits for that handler."""


async def call_handler(handle: Callable[..., Awaitable[object]], *args: object, argument: str = "handle") -> object:
    """Await `handle(*args)`. Raises `UnusableHandler`, which names `argument`, if it returns nothing awaitable."""
    result = handle(*args)
    try:
        return await result
    except TypeError:
        check_awaitable(result, handle, argument)
        raise
