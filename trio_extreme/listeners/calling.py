"""Calling a user's function that may turn out not to be asynchronous."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from trio_extreme.listeners.handlers import check_awaitable


async def call_handler(handle: Callable[..., Awaitable[object]], *args: object, argument: str = "handle") -> object:
    """Await `handle(*args)`. Raises `UnusableHandler`, which names `argument`, if it returns nothing awaitable."""
    result = handle(*args)
    try:
        return await result
    except TypeError:
        check_awaitable(result, handle, argument)
        raise
