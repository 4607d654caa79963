"""The connection's changes of state, for `conn.changes()` and the log."""

import logging
from collections import deque

import trio

from trio_extreme.model.notices import Change, Closed, Connected, Redirected
from trio_extreme.net.runs import check_run

logger = logging.getLogger("trio_extreme.connection")

KEPT = 100
"""How many changes are kept. A slower iterator misses older ones."""


class Changes:
    """The last changes, in order. Iterators come and go without being registered."""

    def __init__(self) -> None:
        self._kept: deque[Change] = deque(maxlen=KEPT)
        #: The indexes of the changes that are kept, counted from the first one ever.
        self.oldest, self.newest = 0, -1
        self.is_closed = False
        self.waiting = trio.lowlevel.ParkingLot()
        #: The run in which iterators may wait.
        self.owner: trio.lowlevel.TrioToken | None = None

    def note(self, change: Change) -> None:
        """Keep and log a change, unless it comes after `Closed`. Failed attempts are logged by `ConnectAttempts`."""
        if self.is_closed:
            return
        if isinstance(change, Connected):
            logger.info("connected to %s:%d", change.host, change.port)
        elif isinstance(change, Redirected):
            where = "where its nodes say" if change.endpoint is None else "{}:{}".format(*change.endpoint)
            logger.info("the node is not the master: moving to %s", where)
        elif isinstance(change, Closed):
            logger.info("no connection any more: %s", change.reason)
            self.is_closed, self.owner = True, None
        self._kept.append(change)
        self.newest += 1
        self.oldest = self.newest + 1 - len(self._kept)
        self.waiting.unpark_all()

    def watch(self) -> ChangeIterator:
        return ChangeIterator(self)

    def at(self, index: int) -> Change:
        return self._kept[index - self.oldest]


class ChangeIterator:
    """The async iterator of `conn.changes()`. It starts with the present state and ends after `Closed`.

    Iterators are independent. One that is far behind misses the oldest changes. Cancelling loses none.
    """

    __slots__ = ("_changes", "_next")

    def __init__(self, changes: Changes) -> None:
        self._changes = changes
        # Before the first change there is no state to start with.
        self._next = max(0, changes.newest)

    def __aiter__(self) -> ChangeIterator:
        return self

    async def __anext__(self) -> Change:
        check_run(self._changes.owner)
        await trio.lowlevel.checkpoint()
        while self._next > self._changes.newest:
            if self._changes.is_closed:
                raise StopAsyncIteration
            await self._changes.waiting.park()
        index = max(self._next, self._changes.oldest)
        self._next = index + 1
        return self._changes.at(index)
