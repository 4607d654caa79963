"""Listing, retrying and discarding dead letters. Any replica can, on a connection of its own."""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from uuid import UUID

import trio

from trio_extreme.checkpoints.row_names import row_name
from trio_extreme.checkpoints.sql.dead_letters import DeadLetterTable, Row
from trio_extreme.checkpoints.sql.session import Session
from trio_extreme.errors import refuse
from trio_extreme.listeners.layouts import split_layout
from trio_extreme.model.events import printable
from trio_extreme.model.values import Position

logger = logging.getLogger("trio_extreme.listeners")

_RUNNING_RETRY_TIMEOUT = 5.0
"""Seconds that a request waits for running retries, if no running listener can store it later."""

_REPEAT_INTERVAL = 0.1
"""Seconds between two attempts to store such a request. A key that has failed is unlocked for longer than this."""


@dataclass(frozen=True, slots=True)
class DeadLetterEntry:
    """An entry in a listener's dead-letter queue.

    - `checkpoint`: the event number or position at which the listener received the event
    - `stream`, `number`, `id`: these identify the event itself, not a link to it
    - `key_hash`: the hash of the event's key. Entries with the same hash are retried in order
    - `added`: the time in UTC at which the entry was added
    - `error`: the class name of the last exception, or None if the entry is only queued behind an earlier entry
    - `is_gone`: True if the server no longer has the event. Such an entry does not block later events, and stays in the
      queue until you discard it
    """

    checkpoint: int | Position
    stream: str
    number: int
    id: UUID
    key_hash: int
    added: datetime
    error: str | None
    is_gone: bool


def check_entries(entries: Iterable[DeadLetterEntry]) -> list[DeadLetterEntry]:
    given = list(entries) if isinstance(entries, Iterable) else None
    if given is None or not all(isinstance(entry, DeadLetterEntry) for entry in given):
        refuse("entries", "a list of entries from dead_letters()", entries)
    return given


async def list_entries(session: Session) -> list[DeadLetterEntry]:
    table = DeadLetterTable(session)
    return [entry_of(row) for row in await table.rows()] if await table.exists() else []


async def request_retry(
    session: Session, entries: list[DeadLetterEntry] | None, request_later: Callable[[list[Row]], None] | None = None
) -> list[Row]:
    """Request a retry of the keys of these entries, or of all. Return their rows that are gone, and so not retried.

    A head cannot take a request while it is being retried. `request_later` gets such heads. Without that function, this
    waits for their retries for a limited time.
    """
    table = DeadLetterTable(session)
    if not await table.exists():
        return []
    keys = None if entries is None else {entry.key_hash for entry in entries}
    locked: list[Row] = []
    for key in [None] if keys is None else keys:
        async with session.open_transaction(None):
            locked += await table.request_retry(key)
    if request_later is None:
        await _request_when_unlocked(session, locked)
    else:
        request_later(locked)
    return [row for row in await table.rows() if row.is_gone and (keys is None or row.key in keys)]


async def _request_when_unlocked(session: Session, heads: list[Row]) -> None:
    table = DeadLetterTable(session)
    deadline = trio.current_time() + _RUNNING_RETRY_TIMEOUT
    await trio.lowlevel.checkpoint()
    while heads and trio.current_time() < deadline:
        await trio.sleep(_REPEAT_INTERVAL)
        heads = [head for head in heads if not await table.repeat_request(head)]
    for head in heads:
        msg = "listener %r is still retrying its dead letter %s/%d. If that retry fails, request another one"
        logger.warning(msg, session.name, printable(head.stream), head.number)


async def discard(session: Session, entries: list[DeadLetterEntry]) -> int:
    """Delete entries in one transaction, and return how many were still there."""
    table = DeadLetterTable(session)
    if not await table.exists():
        return 0
    text = await session.load()
    async with session.open_transaction(None):
        if text is not None:
            partitions = split_layout(text)[0].partitions
            # In the order in which a rebuild locks them.
            for name in sorted({row_name(session.name, entry.key_hash % partitions) for entry in entries}):
                await session.lock_checkpoint(name)
        return sum([await table.remove(entry.key_hash, entry.checkpoint) for entry in entries])


def entry_of(row: Row) -> DeadLetterEntry:
    added = datetime.fromtimestamp(row.added, UTC)
    return DeadLetterEntry(
        row.checkpoint, row.stream, row.number, UUID(row.id), row.key, added, row.error, bool(row.is_gone)
    )
