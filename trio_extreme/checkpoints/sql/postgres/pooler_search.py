"""Runs the search for several poolers behind one address, whose logins can take longer than a caller's timeout.

`Heartbeat` has the search itself, and calls this before its session sets or locks anything.

Rule 1: the stores of one address share one search, so that many listeners do not each repeat the logins.
Rule 2: a search has a task of its own, and goes on if its caller is cancelled. Only a finished search counts.
Rule 3: a search compares other logins with its caller's connection, so that stays open. A pooler in session mode would
otherwise give the same session to the next login. If the caller has left, the search closes the connection.
Rule 4: the result counts until a connection to the address is lost, and for at least a minute. If it expired by itself,
a process with few requests would wait for a search in each of them.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.drivers.base import Connection, Database
from trio_extreme.checkpoints.drivers.callers import start_aside

logger = logging.getLogger("trio_extreme.listeners")

_SEARCH_INTERVAL = 60.0
"""Seconds for which a result counts at least."""


@dataclass
class _Search:
    connection: Connection
    ended: trio.Event = field(default_factory=trio.Event)
    #: True if sessions are shared. It stays None if the search was cut short.
    result: bool | Exception | None = None


class PoolerSearches:
    """The searches of one address."""

    def __init__(self) -> None:
        self._running: _Search | None = None
        self._passed_at: float | None = None
        self._has_lost_connection = False

    async def find_shared_sessions(self, connection: Connection, look: Callable[[], Awaitable[bool]]) -> bool:
        """Return whether `look` finds shared sessions. Call it only if no earlier result counts."""
        while not self._has_passed:
            await trio.lowlevel.checkpoint_if_cancelled()
            if self._running is None:
                return await self._start_and_wait(connection, look)
            await self._running.ended.wait()
        return False

    def note_lost_connection(self) -> None:
        """Note that the poolers may have been reconfigured."""
        self._has_lost_connection = True

    @property
    def _has_passed(self) -> bool:
        if self._passed_at is None:
            return False
        return not self._has_lost_connection or trio.current_time() - self._passed_at <= _SEARCH_INTERVAL

    async def _start_and_wait(self, connection: Connection, look: Callable[[], Awaitable[bool]]) -> bool:
        search = _Search(connection)
        self._running = search
        start_aside(lambda: self._run(search, look))
        try:
            await search.ended.wait()
        finally:
            connection.is_handed_over = not search.ended.is_set()
        if isinstance(search.result, Exception):
            raise search.result
        if search.result is None:
            reason = connection.end_reason or "the search for poolers was interrupted"
            raise DatabaseUnavailable(f"{connection.database.title} is unavailable: {reason}")
        return search.result

    async def _run(self, search: _Search, look: Callable[[], Awaitable[bool]]) -> None:
        connection = search.connection
        try:
            are_shared = await look()
            if not connection.is_lost:
                search.result = are_shared
        except Exception as error:  # noqa: BLE001 - the caller raises it
            search.result = error
        finally:
            if search.result is False:
                self._passed_at = trio.current_time()
                self._has_lost_connection = False
            self._running = None
            search.ended.set()
            if connection.is_handed_over:
                if search.result is True:
                    logger.error("%s", connection.database.wrong_pool())
                await connection.close_handed_over()  # noqa: ASYNC102 - it is shielded


_searches = trio.lowlevel.RunVar[dict[str, PoolerSearches]]("trio_extreme pooler searches")


def searches_of(database: Database) -> PoolerSearches:
    """Return the searches that all stores with this address share."""
    try:
        searches = _searches.get()
    except LookupError:
        searches = {}
        _searches.set(searches)
    return searches.setdefault(repr(database), PoolerSearches())
