"""The nursery that this library uses everywhere."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import NoReturn

import trio


@asynccontextmanager
async def open_plain_nursery() -> AsyncIterator[trio.Nursery]:
    """Open a nursery that raises a single error without an `ExceptionGroup`.

    Trio wraps every error that leaves a nursery in a group. This removes exactly one level, so that a user's own group
    survives. Two errors stay a group.
    """
    try:
        async with trio.open_nursery() as nursery:
            yield nursery
    except BaseExceptionGroup as group:
        _raise_single(group)


@asynccontextmanager
async def open_first_error_nursery(report: Callable[[Exception], None]) -> AsyncIterator[trio.Nursery]:
    """Open a nursery that raises only the first of its errors, without an `ExceptionGroup`, and reports the others."""
    try:
        async with trio.open_nursery() as nursery:
            yield nursery
    except BaseExceptionGroup as group:
        errors = [error for error in group.exceptions if isinstance(error, Exception)]
        for error in errors[1:]:
            report(error)
        interruptions = [error for error in group.exceptions if not isinstance(error, Exception)]
        _raise_single(group.derive([*errors[:1], *interruptions]))


def _raise_single(group: BaseExceptionGroup[BaseException]) -> NoReturn:
    for error in group.exceptions:
        # Ctrl-C is more important than the errors it caused. It is a new object, because the traceback is the group's.
        if isinstance(error, KeyboardInterrupt | SystemExit):
            raise type(error)(*error.args) from group
    # Cancellations do not count, nor do groups of them from a user's nursery.
    real = [error for error in group.exceptions if group.derive([error]).split(trio.Cancelled)[1]]
    if len(real) > 1:
        raise group
    error = real[0] if real else group.exceptions[0]
    context = error.__context__
    try:
        raise error
    finally:
        # The implicit context would print the group again. Without `del` the frame and the error keep each other alive.
        error.__context__ = context
        del error, context, real, group
