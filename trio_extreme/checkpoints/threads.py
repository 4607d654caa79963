"""Runs the blocking functions of a store."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Protocol, TypeVar, TypeVarTuple

import trio

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class RunSync(Protocol):
    """Runs a blocking function in a thread and returns its result, as `trio.to_thread.run_sync` does.

    It must wait for the function even if the caller is cancelled: otherwise nobody would know what it did.
    """

    async def __call__(self, sync_fn: Callable[[*Ts], T], /, *args: *Ts) -> T:
        """Wait for the function."""
        ...


async def run_inline(sync_fn: Callable[[*Ts], T], /, *args: *Ts) -> T:
    """Run a blocking function without a thread."""
    await trio.lowlevel.checkpoint()
    return sync_fn(*args)


async def run_blocking(sync_fn: Callable[[*Ts], T], /, *args: *Ts) -> T:
    """Run a blocking function in a thread, or without one under Trio's `MockClock`.

    A task that waits for a thread looks idle to that clock, which would then jump to the next timeout.
    """
    # A program with a mock clock has imported this module. Importing it here would take longer than all of ours.
    testing = sys.modules.get("trio.testing")
    if testing is not None and isinstance(trio.lowlevel.current_clock(), testing.MockClock):
        return await run_inline(sync_fn, *args)
    return await trio.to_thread.run_sync(sync_fn, *args)
