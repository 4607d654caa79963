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
from functools import partial

from trio_extreme.client.connection import Connection
from trio_extreme.copying.calls import insist, last_event, last_number
from trio_extreme.copying.numbers import Gap, Numbers, Places, is_soft_delete
from trio_extreme.copying.selection import Changes, CopiedEvent
from trio_extreme.errors import BadRequest, CopyStopped, FrameTooLarge, StreamDeleted, WrongExpectedVersion
from trio_extreme.model.events import LINK_TYPE
from trio_extreme.model.values import ANY, NO_STREAM

BATCH_EVENTS = 500
BATCH_BYTES = 1_000_000
"""The size of an append. gRPC servers before 25.1 take 1 MiB."""


class Writer:
    """Writes changes to the target. Those of one stream must come one after another, in the order of the log.

    `on_too_large` gets a sentence about each event that the target refuses because of its size, which is then left out.
    Without it, the first one stops the copy.
    """

    def __init__(
        self, source: Connection, target: Connection, numbers: Numbers, on_too_large: Callable[[str], object] | None
    ) -> None:
        self._source = source
        self._target = target
        self._numbers = numbers
        self._on_too_large = on_too_large
        #: The number of events that are known to be on the target.
        self.events = 0

    async def place(self, changes: Changes) -> None:
        """Find out where the events go. Links need this of all streams before the first event is written."""
        changes.places = None
        if changes.numbers:
            with suppress(StreamDeleted):
                changes.places = await self._numbers.place(changes.stream, changes.numbers)

    async def write(self, changes: Changes) -> None:
        """Write all changes that are not there yet. Raises `CopyStopped`."""
        try:
            if changes.is_deleted:
                await insist(partial(self._target.delete_stream, changes.stream, expected=ANY, hard=True))
            elif changes.numbers and changes.places is None:
                await self._check_deleted(changes.stream)
            else:
                await self._write(changes)
        except StreamDeleted:
            await self._check_deleted(changes.stream)

    async def _write(self, changes: Changes) -> None:
        if changes.has_links:
            for event in changes.events:
                if event.type == LINK_TYPE:
                    event.replace_data(await self._numbers.translate_link(event.data))
        own_gaps = list(changes.places.gaps) if changes.places else []
        # Metadata first, so that the events are never readable without their ACL.
        is_deleted = (changes.documents or own_gaps) and await self._copy_document(changes)
        while changes.places is not None and not await self._append_all(changes, changes.places):
            await self._place_again(changes, own_gaps)
            is_deleted = await self._copy_document(changes)
        if is_deleted:
            await self._delete(changes)

    async def _place_again(self, changes: Changes, own_gaps: list[Gap]) -> None:
        """Place the remaining events after the numbering may have changed, and withdraw gaps that were filled."""
        stream = changes.stream
        while True:
            self._numbers.forget(stream)
            await self.place(changes)
            if changes.places is None:
                return
            own_gaps[:] = sorted(gap for gap in (*own_gaps, *changes.places.gaps) if gap.first >= changes.numbers[0])
            if not own_gaps or own_gaps[0].at > changes.places.last:
                return
            event = changes.events[changes.numbers.index(own_gaps[0].first)]
            with suppress(WrongExpectedVersion):
                # This succeeds only if that very event is there. Unlike a read, it works for hidden events too.
                await insist(partial(self._target.append, stream, event, expected=own_gaps[0].at - 1))
                return
            await self._numbers.withdraw(stream, own_gaps)
            own_gaps.clear()

    async def _check_deleted(self, stream: str) -> None:
        """Raise `CopyStopped` unless the source's stream is hard-deleted like the target's, only later in the log."""
        try:
            await last_event(self._source, stream)
        except StreamDeleted:
            return
        raise CopyStopped(f"stream {stream!r} was hard-deleted on the target, and has events on the source", stream)

    # --- events

    async def _append_all(self, changes: Changes, places: Places) -> bool:
        """Append what is missing. Return False, and keep only the remaining events, if these must be placed again."""
        stream, events = changes.stream, changes.events
        index, most, last = 0, BATCH_EVENTS, places.last
        while index < len(events):
            at = places.numbers[index]
            if at is None:
                index += 1
                continue
            batch = _cut(events, places.numbers, index, most)
            if last >= at:
                batch = batch[: last - at + 1]
                await self._compare(stream, batch, at)
            else:
                try:
                    await insist(partial(self._target.append, stream, batch, expected=at - 1))
                except WrongExpectedVersion:
                    await self._check_length(stream, at)
                    del changes.events[:index], changes.numbers[:index]
                    return False
                except (BadRequest, FrameTooLarge) as error:
                    most = len(batch) // 2
                    if most:
                        continue
                    await self._leave_out(changes, index, error)
                    return False
                most, last = BATCH_EVENTS, at + len(batch) - 1
            index += len(batch)
            self.events += len(batch)
        return True

    async def _check_length(self, stream: str, at: int) -> None:
        """Raise `CopyStopped` if event `at` was refused because the target's stream ends too early."""
        last = await last_number(self._target, stream)
        if last < at - 1:
            msg = f"stream {stream!r} has lost events on the target: it should have event {at - 1}, and ends at {last}"
            raise CopyStopped(msg, stream)

    async def _leave_out(self, changes: Changes, index: int, error: Exception) -> None:
        """Report an event that is too large, and drop it and all before it, which are written."""
        event, stream = changes.events[index], changes.stream
        size = len(event.data) + len(event.metadata)
        text = f"the target does not take event {changes.numbers[index]} of stream {stream!r}, {size:,} bytes: {error}"
        if self._on_too_large is None:
            raise CopyStopped(text, stream) from error
        self._on_too_large(text)
        await self._numbers.leave_out(stream, changes.numbers[index])
        del changes.events[: index + 1], changes.numbers[: index + 1]

    async def _compare(self, stream: str, batch: Sequence[CopiedEvent], at: int) -> None:
        """Raise `CopyStopped` if the target has other events in place of these. Hidden ones cannot be compared."""

        async def read() -> None:
            reader = self._target.read_stream(
                stream, start=at, count=len(batch), missing_ok=True, resolve_links=False, require_master=True
            )
            async for event in reader:
                if event.number < at + len(batch) and event.id_bytes != batch[event.number - at].id_bytes:
                    msg = (
                        f"event {event.number} of stream {stream!r} on the target is not the source's: "
                        "somebody else has written there"
                    )
                    raise CopyStopped(msg, stream)

        await insist(read)

    # --- metadata

    async def _copy_document(self, changes: Changes) -> bool:
        """Give the target the metadata that the source has.

        Return True, and do nothing, if that is a soft delete in this part of the log: its events come first.
        """
        new = changes.documents[-1] if changes.documents else None
        while True:
            there = await last_event(self._target, changes.document)
            try:
                wanted = await last_event(self._source, changes.document)
            except StreamDeleted:
                # The hard delete comes later in the log. Leaving out events until then would shift the numbers.
                wanted = None
            if new is not None and (wanted is None or wanted.number < new.number):
                # The source may be a follower that is late.
                wanted = new
            if wanted is None:
                return False
            if is_soft_delete(wanted):
                if new is None or is_soft_delete(new) or is_soft_delete(there):
                    return new is not None and new.id_bytes == wanted.id_bytes
                # The delete comes later in the log. Until then the stream needs the rights that it had.
                wanted = new
            event = CopiedEvent(wanted, wanted.id_bytes)
            event.replace_data(await self._numbers.translate_document(changes.stream, wanted))
            if there is not None and (there.id_bytes, there.data) == (event.id_bytes, event.data):
                return False
            expected = NO_STREAM if there is None else there.number
            with suppress(WrongExpectedVersion):
                await insist(partial(self._target.append, changes.document, event, expected=expected))
                if not is_soft_delete(there):
                    return False
                # The stream is back, for which the server has written metadata of its own after ours.

    async def _delete(self, changes: Changes) -> None:
        """Soft-delete a stream, unless it has come back on the source."""
        # In this order: if the source's stream is still deleted, `last` includes no event that came after the delete.
        last = await last_number(self._target, changes.stream)
        is_due = await self._copy_document(changes)
        if is_due and not is_soft_delete(await last_event(self._target, changes.document)):
            with suppress(WrongExpectedVersion):
                await insist(partial(self._target.delete_stream, changes.stream, expected=last))
            # The delete may have replaced newer metadata from another copy.
            await self._copy_document(changes)


def _cut(events: Sequence[CopiedEvent], places: Sequence[int | None], start: int, most: int) -> Sequence[CopiedEvent]:
    """Return the events from `start` on that can be appended together, because their numbers are adjacent."""
    at, size = places[start], 0
    assert at is not None
    end = start
    for end in range(start, min(start + most, len(events))):
        size += len(events[end].data) + len(events[end].metadata)
        if end > start and (places[end] != at + end - start or size > BATCH_BYTES):
            return events[start:end]
    return events[start : end + 1]
