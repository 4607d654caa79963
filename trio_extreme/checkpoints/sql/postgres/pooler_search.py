"""Runs the search for several poolers behind one address, whose logins can take longer than a caller's timeout.

`Heartbeat` has the logins themselves, and calls this before its session sets or locks anything.

Rule 1: the stores of one address share one search, so that many listeners do not each repeat the logins.
Rule 2: a search runs in its caller's task. If that is cancelled, the next caller makes only the remaining logins.
Rule 3: a search compares other logins with its caller's connection, so one that was interrupted can miss a pooler. It
suffices for a session without locks. Before a session takes a lock, one search must have run without interruption.
Rule 4: the result counts until a connection to the address is lost, and for at least a minute. If it expired by itself,
a process with few requests would wait for a search in each of them.
Rule 5: the same holds for the login that tests a session's own pool, except that any lost connection ends its result,
and that a session repeats the test before it takes a lock. So a call such as `reached` needs only one login.
"""

from collections.abc import Awaitable, Callable
from math import inf
from weakref import WeakSet

import trio

from trio_extreme.checkpoints.drivers.base import Connection, Database

_LOGINS = 8
"""The number of further logins in a search."""

_SEARCH_INTERVAL = 60.0
"""Seconds for which a result counts at least."""


class PoolerSearches:
    """The searches of one address."""

    def __init__(self) -> None:
        #: Whether the test of rule 5 has passed.
        self.has_tested_pool = False
        #: The connections that have made that test themselves.
        self.tested = WeakSet[Connection]()
        self._lock = trio.Lock()
        self._logins_left = _LOGINS
        self._passed_at = inf
        self._is_complete = False
        self._has_lost_connection = False

    async def find_shared_sessions(self, log_in: Callable[[], Awaitable[bool | None]], *, for_lock: bool) -> bool:
        """Return whether a further login shares a session. Make only the logins that no earlier result replaces.

        `log_in` makes one, and returns whether it shares a session, or None if the pool has no room for it.
        """
        if self._has_passed(for_lock=for_lock):
            return False
        async with self._lock:
            if self._has_passed(for_lock=for_lock):
                return False
            left = _LOGINS if for_lock else self._logins_left
            is_complete = left == _LOGINS
            is_shared: bool | None = False
            while left and is_shared is False:
                # A login counts when it begins, so that a caller whose timeout always interrupts it makes progress.
                left -= 1
                self._logins_left = left
                is_shared = await log_in()
            self._logins_left = _LOGINS
            self._passed_at = inf if is_shared else trio.current_time()
            self._is_complete = is_complete
            self._has_lost_connection = False
            return bool(is_shared)

    def note_test(self, connection: Connection) -> None:
        """Note that the pool of a connection has passed the test of rule 5."""
        self.has_tested_pool = True
        self.tested.add(connection)

    def note_full_pool(self) -> None:
        """Note that a further login has got no session. A search would only wait for one again."""
        self.has_tested_pool = True
        if not self._has_passed(for_lock=False):
            self._passed_at = trio.current_time()
            self._is_complete = False
            self._has_lost_connection = False

    def note_lost_connection(self) -> None:
        """Note that the poolers may have been reconfigured."""
        self.has_tested_pool = False
        self._has_lost_connection = True

    def _has_passed(self, *, for_lock: bool) -> bool:
        if self._passed_at == inf or (for_lock and not self._is_complete):
            return False
        return not self._has_lost_connection or trio.current_time() - self._passed_at <= _SEARCH_INTERVAL


_searches = trio.lowlevel.RunVar[dict[str, PoolerSearches]]("trio_extreme pooler searches")


def searches_of(database: Database) -> PoolerSearches:
    """Return the searches that all stores with this address share."""
    try:
        searches = _searches.get()
    except LookupError:
        searches = {}
        _searches.set(searches)
    return searches.setdefault(repr(database), PoolerSearches())
