"""Waits for a listener's lock to be free, and for its stored checkpoint to change.

In PostgreSQL, the listeners of a process share these polls (`net/polls.py`), on the connections that they have anyway.
With any other store, each listener asks for itself at each tick.

Rule 1: one statement covers the locks of all stores that log in alike. It reads only the catalog.
Rule 2: one statement covers the checkpoints of one table. With several tables, a lock on one would block the others.
Rule 3: a poll never takes a lock, and never gives an active listener its checkpoint. The listener does that itself.
Rule 4: a listener whose connection is lost has news, so that its own next statement raises the reason.
"""

from collections.abc import Callable, Collection, Hashable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from trio_extreme.checkpoints.base import Checkpoints
from trio_extreme.checkpoints.driver_store import is_in_postgres, login_of
from trio_extreme.checkpoints.sql.postgres.session import PostgresSession
from trio_extreme.checkpoints.sql.store import SqlCheckpoints, own_session
from trio_extreme.listeners.waiting.stalls import Waits
from trio_extreme.net.polls import SHORT_TICK, Member, next_tick, poll_together

LOADING = "its store to load the checkpoint"


class Change(NamedTuple):
    """The text that a listener knew when a poll began, and the text that the poll has found."""

    known: str | None
    found: str | None


@dataclass(eq=False)
class _OfLocks(Member):
    session: PostgresSession
    get_keys: Callable[[], Collection[int]]
    #: Gets the reports on the locks that are held.
    is_news: Callable[[Mapping[int, str | None]], bool]


@dataclass(eq=False)
class _OfCheckpoint(Member):
    session: PostgresSession
    get_known: Callable[[], str | None]
    is_wanted: Callable[[], bool]
    change: Change | None = None

    @property
    def can_ask(self) -> bool:
        return self.session.is_idle and not self.session.connection.has_pending_hooks


class StorePolls:
    """The polls of one listener. Create it in the task that holds the name, or stands by for it."""

    def __init__(self, store: Checkpoints, name: str, waits: Waits) -> None:
        self._store = store
        self._name = name
        self._waits = waits
        self._session = _find_session(store, name)

    async def until_lock_may_be_free(self, has_other_work: Callable[[], bool]) -> bool:
        """Return True when an attempt to take the lock is due, or False if only `has_other_work` is true."""
        if (session := self._session) is None:
            await next_tick(SHORT_TICK)
            return True
        key = session.key_of(session.name)
        is_only_other_work = False

        def is_news(reports: Mapping[int, str | None]) -> bool:
            nonlocal is_only_other_work
            may_be_free = key not in reports or session.locks.is_frozen(key, reports[key])
            is_only_other_work = not may_be_free and has_other_work()
            return may_be_free or is_only_other_work

        await _poll_locks(_OfLocks(session, lambda: [key], is_news), self._store, self._waits)
        return not is_only_other_work

    async def load(self, known: str | None) -> Change:
        """Ask for this listener's checkpoint at once."""
        with self._waits.of(LOADING):
            return Change(known, await self._store.load(self._name))

    async def until_checkpoint_may_differ(
        self, interval: float, get_known: Callable[[], str | None], is_wanted: Callable[[], bool] = lambda: True
    ) -> Change | None:
        """Wait until the stored text may not be the known one. None means that the caller has to load it.

        `is_wanted` is called once at each tick. If it returns False, that tick leaves this checkpoint out.
        """
        if (session := self._session) is None:
            await next_tick(interval)
            while not is_wanted():
                await next_tick(interval)
            return None
        own = _OfCheckpoint(session, get_known, is_wanted)
        topic = "checkpoints", _database_of(self._store, session), session.table_id
        await poll_together(topic, interval, own, partial(self._ask_for_checkpoints, own))
        return own.change

    async def _ask_for_checkpoints(self, own: _OfCheckpoint, members: list[_OfCheckpoint]) -> list[_OfCheckpoint]:
        wanted = {member: member.get_known() for member in members if member.is_wanted()}
        if not wanted or not own.can_ask:
            return []
        with self._waits.of(LOADING):
            texts = await own.session.load_unless_busy({member.session.name for member in wanted})
        if texts is None:
            return []
        with_news = []
        for member, known in wanted.items():
            found = texts.get(member.session.name)
            if member.session.is_lost:
                with_news.append(member)
            elif found != known == member.get_known():
                # The listener's own session has to see a row appear or vanish, to recognise a restore.
                member.change = None if known is None or found is None else Change(known, found)
                with_news.append(member)
        return with_news


async def until_one_is_free(
    store: Checkpoints, session: PostgresSession, waits: Waits, get_keys: Callable[[], Collection[int]]
) -> None:
    """Wait until one of some advisory locks may be free. Their keys can change meanwhile."""
    own = _OfLocks(session, get_keys, lambda held: any(key not in held for key in get_keys()))
    await _poll_locks(own, store, waits)


async def _poll_locks(own: _OfLocks, store: Checkpoints, waits: Waits) -> None:
    async def ask(members: list[_OfLocks]) -> list[_OfLocks]:
        if not (keys := {key for member in members for key in member.get_keys()}):
            return []
        with waits.of("its store to look at the locks of other replicas"):
            reports = await own.session.locks.report_on_holders(keys)
        return [member for member in members if member.session.is_lost or member.is_news(reports)]

    await poll_together(("locks", _database_of(store, own.session)), SHORT_TICK, own, ask)


def _database_of(store: Checkpoints, session: PostgresSession) -> Hashable:
    # After a switchover, one login can lead to two servers.
    return login_of(store), session.server or id(store)


def _find_session(store: object, name: str) -> PostgresSession | None:
    # The `load` of a subclass may return something else than the row.
    if not is_in_postgres(store) or type(store).load is not SqlCheckpoints.load:
        return None
    session = own_session(store, name)
    return session if isinstance(session, PostgresSession) else None
