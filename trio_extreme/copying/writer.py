"""Writes the changes to one stream to the target: its events, its metadata and its deletion.

Each append expects the number before its first event. So nothing is written twice, even by two copies: events
that are there already are recognised by their ids.

Metadata is different, because servers write some themselves when a deleted stream comes back. Only the last one counts,
so the target gets what the source has today. It is read after what the target has, and written only if that has not
changed since. So the older metadata never wins.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from trio_extreme.client.connection import Connection
from trio_extreme.copying.calls import last_event, last_number, read_events, retry
from trio_extreme.copying.links import Links
from trio_extreme.copying.numbers import Assignment, Gap, Numbers, is_soft_delete
from trio_extreme.copying.selection import Changes, CopiedEvent, Selection
from trio_extreme.errors import BadRequest, CopyStopped, FrameTooLarge, StreamDeleted, WrongExpectedVersion
from trio_extreme.model.events import LINK_TYPE
from trio_extreme.model.values import ANY, NO_STREAM

BATCH_EVENTS = 500
BATCH_BYTES = 1_000_000
"""The size of an append. gRPC servers before 25.1 take 1 MiB."""


@dataclass
class Writer:
    """Writes changes to the target. Those of one stream must come one after another, in the order of the log.

    `on_too_large` gets a sentence about each event that the target refuses because of its size, which is then left out.
    Without it, the first one stops the copy.
    """

    source: Connection
    target: Connection
    numbers: Numbers
    selection: Selection
    on_too_large: Callable[[str], object] | None
    #: The number of events that are known to be on the target.
    events: int = 0

    async def assign_numbers(self, changes: Changes) -> None:
        """Find out where the events go. Links need this of all streams before the first event is written."""
        changes.assigned = None
        if changes.numbers:
            with suppress(StreamDeleted):
                changes.assigned = await self.numbers.assign(changes.stream, changes.numbers)

    async def write(self, changes: Changes) -> None:
        """Write all changes that are not there yet. Raises `CopyStopped`."""
        try:
            if changes.is_deleted:
                await retry(self.target.delete_stream, changes.stream, expected=ANY, hard=True)
            elif changes.numbers and changes.assigned is None:
                await self._check_deleted(changes.stream)
            else:
                await self._write(changes)
        except StreamDeleted:
            await self._check_deleted(changes.stream)

    async def _write(self, changes: Changes) -> None:
        if changes.has_links:
            links = Links(self.source, self.target, self.numbers, self.selection)
            for event in changes.events:
                if event.type == LINK_TYPE:
                    event.replace_data(await links.translate(event.data))
        own_gaps = list(changes.assigned.gaps) if changes.assigned else []
        # Metadata first, so that the events are never readable without their ACL.
        is_deleted = (changes.new_metadata or own_gaps) and await self._copy_metadata(changes)
        while changes.assigned is not None and not await self._append_all(changes, changes.assigned):
            await self._assign_again(changes, own_gaps)
            is_deleted = await self._copy_metadata(changes)
        if is_deleted:
            await self._delete(changes)

    async def _assign_again(self, changes: Changes, own_gaps: list[Gap]) -> None:
        """Number the remaining events after the numbering may have changed, and withdraw gaps that were filled."""
        stream = changes.stream
        while True:
            self.numbers.forget(stream)
            await self.assign_numbers(changes)
            if changes.assigned is None:
                return
            own_gaps[:] = sorted(gap for gap in (*own_gaps, *changes.assigned.gaps) if gap.first >= changes.numbers[0])
            if not own_gaps or own_gaps[0].at > changes.assigned.last:
                return
            event = changes.events[changes.numbers.index(own_gaps[0].first)]
            with suppress(WrongExpectedVersion):
                # This succeeds only if that very event is there. Unlike a read, it works for hidden events too.
                await retry(self.target.append, stream, event, expected=own_gaps[0].at - 1)
                return
            await self.numbers.withdraw(stream, own_gaps)
            own_gaps.clear()

    async def _check_deleted(self, stream: str) -> None:
        """Raise `CopyStopped` unless the source's stream is hard-deleted like the target's, only later in the log."""
        try:
            await last_event(self.source, stream)
        except StreamDeleted:
            return
        raise CopyStopped(f"stream {stream!r} was hard-deleted on the target, and has events on the source", stream)

    # --- events

    async def _append_all(self, changes: Changes, assigned: Assignment) -> bool:
        """Append what is missing. Return False, and keep only the remaining events, if these must be numbered again."""
        stream, events = changes.stream, changes.events
        index, limit, last = 0, BATCH_EVENTS, assigned.last
        while index < len(events):
            at = assigned.numbers[index]
            if at is None:
                index += 1
                continue
            batch = _next_batch(events, assigned.numbers, index, limit)
            if last >= at:
                batch = batch[: last - at + 1]
                await self._compare(stream, batch, at)
            else:
                try:
                    await retry(self.target.append, stream, batch, expected=at - 1)
                except WrongExpectedVersion:
                    await self._check_length(stream, at)
                    del changes.events[:index], changes.numbers[:index]
                    return False
                except (BadRequest, FrameTooLarge) as error:
                    limit = len(batch) // 2
                    if limit:
                        continue
                    await self._leave_out(changes, index, error)
                    return False
                limit, last = BATCH_EVENTS, at + len(batch) - 1
            index += len(batch)
            self.events += len(batch)
        return True

    async def _check_length(self, stream: str, at: int) -> None:
        """Raise `CopyStopped` if event `at` was refused because the target's stream ends too early."""
        last = await last_number(self.target, stream)
        if last < at - 1:
            msg = f"stream {stream!r} has lost events on the target: it should have event {at - 1}, and ends at {last}"
            raise CopyStopped(msg, stream)

    async def _leave_out(self, changes: Changes, index: int, error: Exception) -> None:
        """Report an event that is too large, and drop it and all before it, which are written."""
        event, stream = changes.events[index], changes.stream
        size = len(event.data) + len(event.metadata)
        text = f"the target does not take event {changes.numbers[index]} of stream {stream!r}, {size:,} bytes: {error}"
        if self.on_too_large is None:
            raise CopyStopped(text, stream) from error
        self.on_too_large(text)
        await self.numbers.leave_out(stream, changes.numbers[index])
        del changes.events[: index + 1], changes.numbers[: index + 1]

    async def _compare(self, stream: str, batch: Sequence[CopiedEvent], at: int) -> None:
        """Raise `CopyStopped` if the target has other events in place of these. Hidden ones cannot be compared."""
        read = partial(self.target.read_stream, missing_ok=True, resolve_links=False, require_master=True)
        for event in await read_events(read, stream, start=at, count=len(batch)):
            if event.number < at + len(batch) and event.id_bytes != batch[event.number - at].id_bytes:
                msg = f"event {event.number} of stream {stream!r} on the target is not the source's"
                raise CopyStopped(f"{msg}: somebody else has written there", stream)

    # --- metadata

    async def _copy_metadata(self, changes: Changes) -> bool:
        """Give the target the metadata that the source has.

        Return True, and do nothing, if that is a soft delete in this part of the log: its events come first.
        """
        new = changes.new_metadata
        while True:
            current = await last_event(self.target, changes.metadata_stream)
            try:
                wanted = await last_event(self.source, changes.metadata_stream)
            except StreamDeleted:
                # The hard delete comes later in the log. Leaving out events until then would shift the numbers.
                wanted = None
            if new is not None and (wanted is None or wanted.number < new.number):
                # The source may be a follower that is late.
                wanted = new
            if wanted is None:
                return False
            if is_soft_delete(wanted):
                if new is None or is_soft_delete(new) or is_soft_delete(current):
                    return new is not None and new.id_bytes == wanted.id_bytes
                # The delete comes later in the log. Until then the stream needs the rights that it had.
                wanted = new
            event = CopiedEvent(wanted, wanted.id_bytes)
            event.replace_data(await self.numbers.translate_metadata(changes.stream, wanted))
            if current is not None and (current.id_bytes, current.data) == (event.id_bytes, event.data):
                return False
            expected = NO_STREAM if current is None else current.number
            with suppress(WrongExpectedVersion):
                await retry(self.target.append, changes.metadata_stream, event, expected=expected)
                if not is_soft_delete(current):
                    return False
                # The stream is back, for which the server has written metadata of its own after ours.

    async def _delete(self, changes: Changes) -> None:
        """Soft-delete a stream, unless it has come back on the source."""
        # In this order: if the source's stream is still deleted, `last` includes no event that came after the delete.
        last = await last_number(self.target, changes.stream)
        is_due = await self._copy_metadata(changes)
        if is_due and not is_soft_delete(await last_event(self.target, changes.metadata_stream)):
            with suppress(WrongExpectedVersion):
                await retry(self.target.delete_stream, changes.stream, expected=last)
            # The delete may have replaced newer metadata from another copy.
            await self._copy_metadata(changes)


def _next_batch(
    events: Sequence[CopiedEvent], assigned: Sequence[int | None], start: int, limit: int
) -> Sequence[CopiedEvent]:
    """Return the events from `start` on that can be appended together, because their numbers are adjacent."""
    at, size = assigned[start], 0
    assert at is not None
    for end in range(start, min(start + limit, len(events))):
        size += len(events[end].data) + len(events[end].metadata)
        if end > start and (assigned[end] != at + end - start or size > BATCH_BYTES):
            return events[start:end]
    return events[start : start + limit]
