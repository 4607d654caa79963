"""One replica's view of all dead letters of its listener: the checks at a takeover, the totals, and the requests."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from math import inf
from time import time
from typing import TypeVar

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.sql.dead_letters import DEAD_LETTERS, DeadLetterTable, Row, Summary
from trio_extreme.checkpoints.sql.session import Session
from trio_extreme.checkpoints.sql.store import can_keep_dead_letters, open_session
from trio_extreme.errors import CheckpointError, InvalidArgument
from trio_extreme.listeners.stalls import Waits
from trio_extreme.net.reminders import Reminder

logger = logging.getLogger("trio_extreme.listeners")

T = TypeVar("T")

NEEDS_STORE = (
    "DeadLetter() needs SqliteCheckpoints, PostgresCheckpoints, or the store for SQLAlchemy or Django with one of "
    "these two databases"
)

LOOKING = "its store to look at the dead-letter queue"

MAX_ENTRIES = 10_000
"""A listener with this many entries, in all partitions together, adds no more."""

_POLL_INTERVAL = 2.0
"""Seconds between two polls of the table."""

_AFTER_CHANGE = 0.25
"""Seconds until the next poll, after this replica has changed the table."""

_OTHER_REMEDIES = "; or else discard them, or call rebuild(), on a listener that is not started"


class QueueFull(CheckpointError):
    """A transaction was rolled back, because it would have added entries beyond the limit."""


class Monitor:
    """Watches the table for one listener. Without the policy, it only checks that no entry is left behind."""

    def __init__(self, name: str, store: object, key_version: str, *, has_policy: bool) -> None:
        #: None if the store cannot have dead letters.
        self.store = store if can_keep_dead_letters(store) else None
        self.key_version = key_version
        self.has_policy = has_policy
        #: The totals as they were seen last, or None. Any thread may read it.
        self.summary: Summary | None = None
        #: How often `summary` was read from the table.
        self.reads = 0
        self.poll_at = -inf
        #: Each gets the head of every queue, after the table has changed.
        self.observers: set[Callable[[Mapping[int, Row]], None]] = set()
        self._name = name
        self._who = f"listener {name!r}"
        self._polled: Summary | None = None
        self._not_empty: Reminder | None = None
        self._full: Reminder | None = None

    @property
    def entries(self) -> int | None:
        return None if (summary := self.summary) is None else summary.entries

    @property
    def oldest_seconds(self) -> float | None:
        if (summary := self.summary) is None:
            return None
        return max(0.0, time() - summary.oldest) if summary.entries and summary.oldest else 0.0

    @property
    def is_full(self) -> bool:
        return (self.entries or 0) >= MAX_ENTRIES

    def begin_run(self) -> None:
        """Forget the totals, so that the new run may create the table."""
        self.summary = None

    async def prepare(self, session: Session) -> None:
        """Create the table, unless this run has used one before: that would hide the loss of its entries."""
        table = DeadLetterTable(session)
        if not await table.exists():
            if self.summary is not None:
                raise DatabaseUnavailable(
                    f"the table {DEAD_LETTERS} of {self.store} was dropped. The listener waits for a restore; to "
                    "continue without a restore, call rebuild() and restart the program"
                )
            try:
                await table.create()
            except CheckpointError as error:
                error.add_note(f"DeadLetter() needs the table {DEAD_LETTERS}: see docs/guides/dead-letters.md")
                raise
        await self._read_summary(table)
        self.poll_at = -inf

    async def check(self, session: Session) -> None:
        """Raise `CheckpointError` if there are entries that later events would overtake in this replica."""
        table = DeadLetterTable(session)
        if not self.has_policy:
            if entries := await table.count():
                raise CheckpointError(
                    f"{self._who} has no DeadLetter() in on_error, but {self.store} has dead letters for it "
                    f"({entries:,}): run it with that policy until they are handled{_OTHER_REMEDIES}"
                )
        elif others := await table.key_versions() - {self.key_version}:
            raise CheckpointError(
                f"{self._who} has key_version={self.key_version!r}, but its dead letters in {self.store} have "
                f"{min(others)!r}: run it with the previous key until they are handled{_OTHER_REMEDIES}"
            )

    async def intervene(self, action: Callable[[Session], Awaitable[T]]) -> T:
        """Look at the entries or change them, on a connection of its own."""
        if self.store is None:
            raise InvalidArgument(f"{self._who} has no dead letters: {NEEDS_STORE}")
        waits = Waits(self._who)
        async with waits.watched():
            with waits.of("its store, or for a lock that its dead letters need"):
                async with open_session(self.store, self._name) as session:
                    result = await action(session)
                    if self.summary is not None:
                        self._note(await self._read_summary(DeadLetterTable(session)))
                    return result

    async def poll(self, session: Session) -> None:
        """Look for changes by other replicas, if that is due."""
        if not self.has_policy or trio.current_time() < self.poll_at:
            return
        self.poll_at = trio.current_time() + _POLL_INTERVAL
        table = DeadLetterTable(session)
        summary = await self._read_summary(table)
        if not self.observers:
            return
        if summary != self._polled:
            heads = {row.key: row for row in await table.heads()}
            self._polled = summary
            for observer in self.observers:
                observer(heads)
        if not summary.entries:
            self._not_empty = None
            self._full = None
        elif self._not_empty is None:
            self._not_empty = Reminder()
        elif self._not_empty.take():
            msg = "%s has dead letters (%d), of which the oldest has waited %.0f s"
            logger.warning(msg, self._who, summary.entries, self.oldest_seconds)

    async def add(self, session: Session, rows: list[Row]) -> None:
        """Add entries in the open transaction. Raises `QueueFull`."""
        table = DeadLetterTable(session)
        summary = await self._read_summary(table)
        if self.is_full:
            raise QueueFull(
                f"the dead-letter queue of {self._who} is full ({summary.entries:,} entries), so it does not advance. "
                "It keeps retrying: deploy a handler that accepts these events, or discard entries"
            )
        await table.add(rows)
        self._note(summary._replace(entries=summary.entries + len(rows), oldest=summary.oldest or rows[0].added))

    def note_removed(self, reads_before: int) -> None:
        """Subtract the entry that a transaction has removed. `reads_before` is `reads` from before its commit."""
        if self.summary is not None:
            # A later read may have seen the commit. Subtracting again could report 0 while an entry is left.
            removed = 1 if self.reads == reads_before else 0
            self._note(self.summary._replace(entries=max(0, self.summary.entries - removed)))

    def note_cleared(self) -> None:
        if self.summary is not None:
            self._note(Summary())

    def report_full(self, error: QueueFull) -> None:
        if self._full is None or self._full.take():
            self._full = self._full or Reminder()
            logger.error("%s", error)

    async def _read_summary(self, table: DeadLetterTable) -> Summary:
        summary = await table.summary()
        self.summary = summary
        self.reads += 1
        return summary

    def _note(self, estimate: Summary) -> None:
        self.summary = estimate
        self.poll_at = min(self.poll_at, trio.current_time() + _AFTER_CHANGE)
