"""Retries a `setup` that has given up a lock request, so that the queries behind that request could run.

Rule 1: the limit for a lock request doubles up to half of `timeout`. Beside writers whose transactions overlap, a
request is granted only if it outlasts those transactions.
Rule 2: each pause is twice as long as the request before it, so the table is usable for most of the time.
Rule 3: sessions with the same `setup` retry one at a time, or each would block the table during the others' pauses.
Rule 4: each attempt has a new connection, because a rollback does not undo statements such as PREPARE.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TypeVar

import trio

from trio_extreme.checkpoints.sql.postgres.setup import FIRST_LOCK_LIMIT, SetupGaveWay
from trio_extreme.net.reminders import Reminder

logger = logging.getLogger("trio_extreme.listeners")

T = TypeVar("T")

_PAUSE_PER_LIMIT = 2


@dataclass
class _Retries:
    """The state that the sessions with the same blocked `setup` share."""

    lock: trio.Lock = field(default_factory=trio.Lock)
    #: The limit of the latest attempt, in seconds.
    limit: float = FIRST_LOCK_LIMIT
    users: int = 0


_blocked = trio.lowlevel.RunVar[dict[tuple[str, str], _Retries]]("trio_extreme blocked setups")


async def until_set_up(attempt: Callable[[float], Awaitable[T]], store: object, longest: float) -> T:
    """Call `attempt` with a growing limit of up to `longest` seconds, until it does not raise `SetupGaveWay`."""
    reminder = Reminder()
    try:
        return await attempt(FIRST_LOCK_LIMIT)
    except SetupGaveWay as error:
        setup = error.setup
    has_warned = False
    with _sharing_retries(repr(store), setup) as retries:
        async with retries.lock:
            # A session that has waited for another one's success need not pause or begin with a short limit.
            if retries.limit > FIRST_LOCK_LIMIT:
                with suppress(SetupGaveWay):
                    return await attempt(min(retries.limit, longest))
            while True:
                # A large `timeout` takes long to reach the longest limit, so the usual reminders apply before that too.
                if reminder.take() or (retries.limit >= longest and not has_warned):
                    has_warned = True
                    _warn(store, reminder.waited, longest)
                await trio.sleep(_PAUSE_PER_LIMIT * retries.limit)
                retries.limit = min(2 * retries.limit, longest)
                with suppress(SetupGaveWay):
                    return await attempt(retries.limit)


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
        "%g s, half of timeout, so that other queries can run. End the long transactions on its tables, or move "
        "statements such as ALTER TABLE to a schema migration",
        store,
        waited,
        limit,
    )
