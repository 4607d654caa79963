"""Retries a `setup` that has given up a lock request, so that the queries behind that request could run.

Rule 1: the limit for a lock request doubles up to half of `timeout`. Beside writers whose transactions overlap, a
request is granted only if it outlasts those transactions. So the limit doubles further each time that all transactions
which held locks on the tables have ended. It is half of `timeout` again while one of them lasts, as a long reader does.
Rule 2: each pause is twice as long as the request before it, so the table is usable for most of the time.
Rule 3: sessions with the same `setup` retry one at a time, or each would block the table during the others' pauses.
Rule 4: each attempt has a new connection, because a rollback does not undo statements such as PREPARE.
Rule 5: an attempt that gives way to an index build waits for no lock (`index_builds.py`), so only the pause doubles.
Rule 6: an exception handler in `setup` can hide that a request was given up. Such an attempt counts only if it was
shorter than its limit, so the next limit is twice its duration.
"""

import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import trio

from trio_extreme.checkpoints.drivers.base import Connection
from trio_extreme.checkpoints.sql.tokens import names_in
from trio_extreme.errors import CheckpointError
from trio_extreme.net.reminders import Reminder

logger = logging.getLogger("trio_extreme.listeners")


FIRST_LOCK_LIMIT = 0.1
"""Seconds for which a lock request of `setup` may at first hold up the queries that queue behind it."""

_PAUSE_PER_LIMIT = 2
_LONGEST_PAUSE_FOR_BUILD = 5.0

# After a request has timed out, PostgreSQL does not tell which table it was for. So any name in `setup` counts.
_HOLDERS = """
    SELECT DISTINCT virtualtransaction, coalesce(application_name = 'pg_dump', false)
    FROM pg_locks JOIN pg_class ON pg_class.oid = relation LEFT JOIN pg_stat_activity USING (pid)
    WHERE granted AND pid IS DISTINCT FROM pg_backend_pid()
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND lower(relname) = ANY (string_to_array(%s, '"'))
"""

type ChooseLimit = Callable[[Connection], float]
"""Returns the limit for the lock requests of one attempt, in seconds. It blocks."""


class SetupGaveWay(CheckpointError):
    """`setup` did not get a lock within the store's limit, or did not ask for it. The store retries it."""

    def __init__(
        self, setup: str, build: str | None = None, *, took: float = 0.0, may_be_complete: bool = False
    ) -> None:
        super().__init__("setup has given up a lock request")
        self.setup = setup
        #: Describes the index build because of which `setup` has not waited.
        self.build = build
        #: The duration of the attempt, in seconds.
        self.took = took
        #: The lowest limit with which the next attempt can succeed, in seconds.
        self.needed_limit = 2 * took if may_be_complete else 0.0


@dataclass
class _Retries:
    """The state that the sessions with the same blocked `setup` share."""

    lock: trio.Lock = field(default_factory=trio.Lock)
    #: The limit of the latest attempt, in seconds.
    limit: float = FIRST_LOCK_LIMIT
    users: int = 0
    #: The longest limit of any attempt, in seconds.
    highest: float = FIRST_LOCK_LIMIT
    #: The transactions that have to end before the limit may exceed half of `timeout`.
    holders: frozenset[str] = frozenset()
    #: Whether the latest attempt of any of these sessions has succeeded.
    has_succeeded: bool = False

    def choose_limit(self, setup: str, longest: float, connection: Connection, *, needed: float = 0.0) -> float:
        """Return the limit for the next attempt. It exceeds `longest` only if waiting would have succeeded before."""
        names = '"'.join(names_in(setup))
        is_dump = dict(connection.fetch(_HOLDERS, names))
        have_ended = self.holders.isdisjoint(is_dump)
        may_exceed = bool(self.holders) and have_ended and not any(is_dump.values())
        if have_ended:
            self.holders = frozenset(is_dump)
        self.limit = max(needed, 2 * self.highest if may_exceed else min(2 * self.highest, longest))
        self.highest = max(self.highest, self.limit)
        return self.limit

    def repeat_limit(self, longest: float, _: Connection) -> float:
        """Return the limit of the latest attempt, but at most `longest`."""
        return min(self.limit, longest)


def first_limit(_: Connection) -> float:
    """Return the limit for the first attempt."""
    return FIRST_LOCK_LIMIT


_blocked = trio.lowlevel.RunVar[dict[tuple[str, str], _Retries]]("trio_extreme blocked setups")


async def until_set_up[T](attempt: Callable[[ChooseLimit], Awaitable[T]], store: object, longest: float) -> T:
    """Call `attempt` with a growing limit until it does not raise `SetupGaveWay`. `longest` is half of `timeout`."""
    reminder = Reminder()
    try:
        return await attempt(first_limit)
    except SetupGaveWay as error:
        failure = error
    with _sharing_retries(repr(store), failure.setup) as retries:
        async with retries.lock:
            pauses = _Pauses(store, longest, reminder)
            # A session that has waited for another one's success need not pause or begin with a short limit.
            is_following = retries.has_succeeded or retries.limit > FIRST_LOCK_LIMIT
            retries.has_succeeded = False
            while True:
                if is_following:
                    choose_limit: ChooseLimit = partial(retries.repeat_limit, longest)
                else:
                    if failure.build is None:
                        # `setup` can raise the limit for itself.
                        await pauses.after_request(max(retries.limit, min(failure.took, longest)))
                    else:
                        await pauses.beside_build(failure.build)
                    choose_limit = partial(retries.choose_limit, failure.setup, longest, needed=failure.needed_limit)
                try:
                    result = await attempt(choose_limit)
                except SetupGaveWay as error:
                    failure = error
                    is_following = False
                else:
                    retries.has_succeeded = True
                    return result


class _Pauses:
    """The pauses between the attempts of one session, and the warnings that say what it waits for."""

    def __init__(self, store: object, longest: float, reminder: Reminder) -> None:
        self._store = store
        self._longest = longest
        self._reminder = reminder
        self._pause_for_build = FIRST_LOCK_LIMIT
        self._has_warned_of_lock = False
        self._has_warned_of_build = False

    async def after_request(self, limit: float) -> None:
        # A large `timeout` takes long to reach the longest limit, so the usual reminders apply before that too.
        if self._reminder.take() or (limit >= self._longest and not self._has_warned_of_lock):
            self._has_warned_of_lock = True
            _warn(self._store, self._reminder.waited, self._longest)
        await trio.sleep(_PAUSE_PER_LIMIT * limit)

    async def beside_build(self, build: str) -> None:
        longest = min(self._longest, _LONGEST_PAUSE_FOR_BUILD)
        self._pause_for_build = min(2 * self._pause_for_build, longest)
        if self._reminder.take() or (self._pause_for_build >= longest and not self._has_warned_of_build):
            self._has_warned_of_build = True
            logger.warning(
                "the setup of %s has waited %.0f s for %s, which builds an index concurrently or changes it "
                "in a similar way. The setup runs when that has ended. To start meanwhile, move CREATE INDEX, CREATE "
                "TRIGGER and ALTER TABLE from setup to a schema migration",
                *(self._store, self._reminder.waited, build),
            )
        await trio.sleep(self._pause_for_build)


@contextmanager
def _sharing_retries(store: str, setup: str) -> Iterator[_Retries]:
    try:
        blocked = _blocked.get()
    except LookupError:
        blocked = {}
        _blocked.set(blocked)
    retries = blocked.setdefault((store, setup), _Retries())
    retries.users += 1
    try:
        yield retries
    finally:
        retries.users -= 1
        if not retries.users:
            del blocked[store, setup]


def _warn(store: object, waited: float, limit: float) -> None:
    logger.warning(
        "the setup of %s has waited %.0f s for a lock, and keeps retrying. It gives up each request after at most "
        "%g s, half of timeout, so that other queries can run. It waits longer only after the transactions that "
        "blocked it have ended. End the long transactions on its tables, or move statements such as ALTER TABLE to a "
        "schema migration",
        store,
        waited,
        limit,
    )
