"""The block of a connection or an `Admin`, which a task of Trio's thread holds open for other threads."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from contextvars import copy_context
from typing import Any

import trio

from trio_extreme.engine.failures import copy_error
from trio_extreme.errors import ConnectionClosed, TrioExtremeError
from trio_extreme.faces.thread import TrioThread

_TIME_TO_FAIL = 0.1
"""Seconds that calls get to end by themselves after the block."""


class Home:
    """One attempt to open, in one process. The first call that needs the block enters it.

    Except for `check_process`, its methods are for Trio's thread.
    """

    def __init__(self) -> None:
        self.thread = TrioThread()
        self.block: Callable[[], AbstractAsyncContextManager[Any]]
        #: The error that ended the block before it was closed.
        self.failure: Exception | None = None
        self.is_open = False
        self.is_closed = False
        #: For `aio`, the loop of the latest caller.
        self.caller: Any = None
        #: The scopes of the calls that the end of the block cancels, each with an event for the end of the call.
        self.calls: dict[trio.CancelScope, trio.Event] = {}
        self._is_started = False
        self._scope = trio.CancelScope()
        self._answered, self._closing, self._left = trio.Event(), trio.Event(), trio.Event()

    def check_process(self) -> None:
        if self.thread.is_inherited:
            raise ConnectionClosed(
                "this belongs to the process that has forked: ask the connection for another subscription, reader or "
                "transaction"
            )

    def error(self) -> Exception:
        """Return the error of a call that the end of the block has cut short."""
        if self.failure is None:
            return ConnectionClosed("the connection's block was left")
        return copy_error(self.failure) if isinstance(self.failure, TrioExtremeError) else self.failure

    async def open(self) -> None:
        """Enter the block, unless that has happened, and wait for it. Raises if it cannot be entered."""
        if self.thread.refusal is not None:
            if self._is_started or self.is_closed:
                raise self.error()
            raise RuntimeError(
                f"opening needs a thread, and Python starts none ({self.thread.refusal}): open it before the program "
                "exits, or allow the process more threads"
            )
        if not self._is_started and not self.is_closed:
            self._is_started = True
            self.thread.spawn(self._hold, copy_context(), self._left.set)
        if self._is_started:
            await self._answered.wait()
        if not self.is_open:
            raise self.error()

    async def close(self, *, hurry: bool) -> None:
        """Leave the block, and wait until the calls that it had have ended, even if this is cancelled."""
        is_first, self.is_closed = not self.is_closed, True
        self._closing.set()
        if hurry or not self.is_open:
            self._scope.cancel()
        if self._is_started:
            with trio.CancelScope(shield=True):
                await self._left.wait()
        if is_first and self.is_open and self.failure is not None:
            raise self.failure

    async def _hold(self) -> None:
        try:
            with self._scope:
                async with self.block():
                    self.is_open = True
                    self._answered.set()
                    await self._closing.wait()
        except Exception as error:  # noqa: BLE001 - the calls raise it
            self.failure = error
        self._answered.set()
        # Calls that waited for the server are about to raise errors that say whether they may have changed something.
        with trio.move_on_after(_TIME_TO_FAIL):  # noqa: ASYNC912 - mostly there is no call
            for ended in list(self.calls.values()):
                await ended.wait()
        # Others, such as a paused listener, would stay.
        calls = self.calls.copy()
        for scope in calls:
            scope.cancel()
        for ended in calls.values():
            await ended.wait()
