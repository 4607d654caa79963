"""A master's replies wait until a majority of the cluster has the writes that they depend on.

Each connection holds them back in the same way as those of a node with a file wait for the disk (`storage.committer`).
"""

from collections import deque
from collections.abc import Awaitable, Callable

import trio

from trio_extreme.embedded.cluster.log_copy import LogCopy
from trio_extreme.embedded.storage.committer import SIGNS_OF_LIFE, Committer, run_inline
from trio_extreme.wire.commands import Command

_MOST_PENDING = 4 * 1024 * 1024
"""Bytes that may wait for a majority. Beyond that, the master accepts no writes."""


class MajorityCommitter(Committer):
    """Counts a batch as durable when a majority has it. A replica never waits, because it shows only such batches."""

    # A majority may be missing for long, and clients may still connect.
    exempt = SIGNS_OF_LIFE | {
        Command.PONG,
        Command.CLIENT_IDENTIFIED,
        Command.AUTHENTICATED,
        Command.NOT_AUTHENTICATED,
        Command.NOT_HANDLED,
        Command.BAD_REQUEST,
    }

    def __init__(
        self, copy: LogCopy, wait_unpaused: Callable[[], Awaitable[None]], on_commit: Callable[[], None]
    ) -> None:
        super().__init__(copy, run_inline, wait_unpaused, on_commit)
        self._copy = copy
        self._leads = self._keeps_waiters = False
        self._confirmed = 0
        self._later: deque[tuple[int, Callable[[], None]]] = deque()

    @property
    def written(self) -> int:
        return len(self._copy.journal) if self._leads else self._confirmed

    @property
    def durable(self) -> int:
        return self._confirmed

    @property
    def is_durable(self) -> bool:
        return not self._leads or self._confirmed == len(self._copy.journal)

    @property
    def is_overloaded(self) -> bool:
        if self.is_durable:
            return False
        return self._copy.end - self._copy.journal[self._confirmed - 1].batch.end > _MOST_PENDING

    def is_confirmed(self, position: int) -> bool:
        """Return whether a majority has the record that this node shows at a position."""
        return self.is_durable or position < self._copy.journal[self._confirmed - 1].batch.end

    async def wait_durable(self) -> None:
        """Wait until a majority has all batches up to this moment, or the node stops being the master."""
        await trio.lowlevel.checkpoint()
        written = self.written
        while (self._leads or self._keeps_waiters) and self._confirmed < written:
            await self._waiting.park()

    async def wait_for_room(self) -> None:
        """Like `wait_durable`, but a node that has resigned reads on, even if it keeps replies that are lost."""
        await trio.lowlevel.checkpoint()
        written = self.written
        while self._leads and self._confirmed < written:
            await self._waiting.park()

    async def wait_if_lost(self, written: int) -> None:  # noqa: ASYNC910 - it follows `wait_durable`
        while self._keeps_waiters and self._confirmed < written:
            await self._waiting.park()

    def lead(self, confirmed: int) -> None:
        """Become the master. A majority has the first `confirmed` batches of its log."""
        self._leads, self._confirmed = True, confirmed

    def confirm(self, count: int) -> None:
        """Note that a majority has the first `count` batches."""
        if count <= self._confirmed:
            return
        self._confirmed = count
        self._on_commit()
        self._waiting.unpark_all()
        while self._later and self._later[0][0] <= count:
            self._later.popleft()[1]()

    def resign(self, *, keeps_connections: bool = False) -> None:
        """Stop being the master. Replies that wait for a majority are never sent.

        If the node `keeps_connections`, their tasks go on waiting until this is called again, when those are cut.
        """
        self._leads, self._keeps_waiters = False, keeps_connections
        self._later.clear()
        self._waiting.unpark_all()

    def call_when_durable(self, call: Callable[[], None]) -> None:
        """Call a function as soon as a majority has all batches up to this moment."""
        if self.is_durable:
            call()
        else:
            self._later.append((self.written, call))
