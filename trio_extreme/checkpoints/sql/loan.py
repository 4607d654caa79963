"""Lets a handler of the asyncio or blocking API use its transaction's connection without a change of threads.

Rule 1: only the handler's own task or thread borrows the connection. The listener waits for the handler, so it never
commits, rolls back or closes during a loan.
Rule 2: the borrower first sets `is_lent`, and then looks for claims. Everybody else first claims the connection, and
then looks at `is_lent`. So one sees the other without a lock, which a signal handler could leave held.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Protocol, TypeVar

import trio

from trio_extreme.model.backoff import backoff

T = TypeVar("T")

_FIRST_DELAY = 0.001
_LONGEST_DELAY = 0.05


class Borrower(Protocol):
    """The task or thread of a handler."""

    @property
    def may_block(self) -> bool:
        """Whether a statement that cannot be interrupted may run here."""
        ...

    async def until_readable(self, sock: socket.socket) -> bool:
        """Wait for data. Return False if Trio's thread has to do the waiting instead."""
        ...

    async def in_trio(self, function: Callable[[], Awaitable[T]], interruption: BaseException | None = None) -> T:
        """Await a function in Trio's thread. With `interruption`, cancel the function at once, and raise that."""
        ...


class Loan:
    """Tells whether a handler has borrowed one connection, and whether anybody else wants it."""

    def __init__(self) -> None:
        self.is_lent = False
        self._claims: set[object] = set()

    def try_begin(self, lock: trio.Lock) -> bool:
        """Borrow the connection, unless it is claimed. Holding `lock` counts as a claim."""
        self.is_lent = True
        if self._claims or lock.locked():
            self.is_lent = False
        return self.is_lent

    def end(self) -> None:
        self.is_lent = False

    @contextmanager
    def claimed(self) -> Iterator[None]:
        """Prevent new loans during the block. Any thread may call this."""
        claim = object()
        try:
            self._claims.add(claim)
            yield
        finally:
            self._claims.discard(claim)

    async def until_returned(self) -> None:
        """Wait for the end of the current loan. Claim the connection first."""
        delays = backoff(_FIRST_DELAY, _LONGEST_DELAY)
        while self.is_lent:  # noqa: ASYNC110 - waking this task would cost the handler a change of threads
            await trio.sleep(next(delays))
