"""Lets the listeners of a store that start together share one transaction of `setup`.

That transaction can lock the whole database for two dozen round trips. If each listener had its own, the time of a
start would grow with their number. `DriverStore` announces each start, and `PostgresSession` takes the turns.

Rule 1: a session only uses a transaction that began after its start was announced. No result is kept for later starts.
Rule 2: the transaction applies the rules of `setup_runs.py` to each listener that will use it.
Rule 3: only a committed transaction is shared. After a failure, the next session tries for those that remain.
Rule 4: a session that reconnects shares nothing, because it has to check the table that it used before.
Rule 5: a session only uses the result of an equal login. A `dsn` function or a framework's hook can make them differ.
"""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import NamedTuple

from trio_extreme.checkpoints.cross_run_lock import lock_across_runs
from trio_extreme.checkpoints.drivers.checkpoint_facts import Table


class SetupResult(NamedTuple):
    """The findings of the transaction."""

    #: The `login` of the start that has run it.
    login: tuple[object, ...]
    table: Table
    #: The isolation level of the handlers' transactions.
    isolation: str


@dataclass(eq=False)
class Start:
    """The first connection of a listener, from its login until it is prepared."""

    name: str
    #: The starts of its store, with itself. Threads share the list, so it is copied before it is iterated.
    _all: list[Start]
    #: The session's server, database, role and search path, before it has changed any of them.
    login: tuple[object, ...] = ()
    #: Set by the session that has done the work for this one.
    result: SetupResult | None = None

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Wait until it has a result, or until no other start runs the transaction. Then others wait for the block."""
        async with lock_across_runs(self._all):
            if self.result is None:
                yield
                return
        yield

    def list_companions(self) -> list[Start]:
        """Return the other starts that lack a result."""
        return [each for each in self._all.copy() if each is not self and each.result is None]


@contextmanager
def announcing(starts: list[Start], name: str) -> Iterator[Start]:
    """Add a start to those of a store during the block."""
    start = Start(name, starts)
    starts.append(start)
    try:
        yield start
    finally:
        starts.remove(start)
