"""Copies the metadata of a stream, such as its permissions and its retention limits.

Only the last metadata counts, so the target gets what the source has today, before the stream's events. The source's
metadata is read after the target's, and written only if the target's has not changed since. So older metadata never
wins.

`$tb` (truncate before) hides all events below a number. It may be higher on the target, to hide expired events, and the
empty events with which a copy uses up the numbers of scavenged ones. Those must stay hidden. For example, if the source
lowers its `$tb` from 8 to 0, but has only the events from 5 on, the target gets a `$tb` of 5.
"""

from collections.abc import Callable
from contextlib import suppress
from uuid import uuid5

from trio_extreme.copying.calls import last_number, logger, retry
from trio_extreme.copying.selection import Changes, CopiedEvent, is_soft_delete, metadata_stream_of, parse_metadata
from trio_extreme.copying.state.pair import Pair
from trio_extreme.copying.state.record import Entry
from trio_extreme.copying.state.stream_lists import EXPIRING, add_to_list
from trio_extreme.errors import StreamDeleted, WrongExpectedVersion
from trio_extreme.model.events import Event, NewEvent
from trio_extreme.model.metadata import METADATA_TYPE, SETTINGS, StreamMetadata, members_of, metastream
from trio_extreme.model.stored_members import dump, dump_members, warn_of_overflow
from trio_extreme.model.values import ALL, MAX_NUMBER, NO_STREAM

SIGNED = b'{"copiedBy":'
"""The beginning of every signature."""


def signature(entry: Entry) -> bytes:
    """Return the event metadata with which a copy signs what it writes, so that it is never copied back."""
    return dump({"copiedBy": entry.id})


def is_signed(event: Event | None, entry: Entry | None) -> bool:
    return event is not None and entry is not None and event.metadata == signature(entry)


def without_truncation(event: Event | NewEvent | None) -> dict[str, object]:
    """Return what servers understand of metadata, except `$tb`. Write it with `dump_members`."""
    metadata = parse_metadata(event)
    members = {} if metadata.problem else members_of(metadata)
    members.pop("$tb", None)
    return members


class MetadataWriter:
    """Writes metadata for one copy."""

    def __init__(self, pair: Pair, entry: Entry, notice: Callable[[str], object] = logger.warning) -> None:
        self._pair = pair
        self._source = pair.source
        self._target = pair.target
        self._numbers = pair.numbers
        self._entry = entry
        self._notice = notice

    async def copy(self, changes: Changes, hidden: int) -> CopiedEvent | None:
        """Give the target the source's metadata, and hide at least the events before `hidden`.

        If the stream is soft-deleted in this part of the log, return the metadata that does so, to be appended after
        its events. Raises `StreamDeleted` if the target has hard-deleted it.
        """
        stream = changes.stream
        while True:
            current = await self._target.last_event(metadata_stream_of(stream))
            wanted = await self._read_wanted(changes)
            if not is_soft_delete(wanted):
                needs_life = bool(changes.events) or wanted is not None
                if not needs_life or await self._write(changes, wanted, current, hidden):
                    return None
                continue
            if is_soft_delete(current) and not await self._lacks_events(changes):
                return None
            # Until the delete, the stream needs the rights that it had.
            if not changes.events or await self._write(changes, changes.living_metadata, current, hidden):
                return await self._plan_delete(changes, wanted)

    async def _read_wanted(self, changes: Changes) -> Event | None:
        """Return the source's metadata, or None if it has none, or only what it got from the target."""
        seen = changes.metadata.original if changes.metadata else None
        try:
            wanted = await self._source.last_event(metadata_stream_of(changes.stream))
        except StreamDeleted:
            # The hard delete comes later in the log.
            wanted = changes.living_metadata
        else:
            if seen is not None and (wanted is None or wanted.number < seen.number):
                # The source may be a follower that is late.
                wanted = seen
        if not is_signed(wanted, self._pair.opposite):
            return wanted
        if parse_metadata(wanted).max_age is not None:
            await add_to_list(self._target, EXPIRING, changes.stream)
        return None

    async def _lacks_events(self, changes: Changes) -> bool:
        """Ask again, because another copy may have written the events and the delete."""
        return bool(changes.events) and await last_number(self._target.conn, changes.stream) < changes.events[-1].at

    async def _plan_delete(self, changes: Changes, wanted: Event | None) -> CopiedEvent | None:
        """Return the soft delete if it is in this part of the log, and still the last metadata of the source."""
        seen = changes.metadata
        if seen is None or wanted is None or seen.id_bytes != wanted.id_bytes:
            return None
        current = await self._target.last_event(seen.stream)
        # In this order, so that `current` is nothing that came after the delete.
        latest = await self._read_wanted(changes)
        if latest is None or latest.id_bytes != wanted.id_bytes or is_soft_delete(current):
            return None
        # Unlike a request to delete, metadata can expect the metadata before it, and needs no pause in the pipeline.
        data = dump_members({"$tb": MAX_NUMBER} | without_truncation(wanted))
        content = NewEvent(METADATA_TYPE, data, signature(self._entry), is_json=True)
        delete = CopiedEvent(content, wanted, seen.stream, seen.rank)
        delete.at = 0 if current is None else current.number + 1
        return delete

    async def confirm_delete(self, stream: str) -> None:
        """Soft-delete a stream on servers up to 3.9, which take only their own largest number for a delete."""
        last = await self._target.last_number(stream)
        if last is not None:
            with suppress(StreamDeleted, WrongExpectedVersion):
                if is_soft_delete(await self._target.last_event(metadata_stream_of(stream))):
                    await retry(self._target.conn.delete_stream, stream, expected=last)

    async def hide_expired(self, stream: str) -> None:
        """Hide the events that have expired on the source since they were copied, or that its `$maxCount` hides."""
        with suppress(StreamDeleted):
            while True:
                current = await self._target.last_event(metadata_stream_of(stream))
                original = await self._source.last_event(metadata_stream_of(stream))
                metadata = parse_metadata(current)
                # Programs that have moved may have changed it.
                if not self._has_moving_limit(metadata) or without_truncation(current) != without_truncation(original):
                    return
                before = metadata.truncate_before or 0
                if self._entry.leaves_out and not is_soft_delete(current):
                    hidden = await self._find_filtered_truncation(stream, parse_metadata(original), before)
                else:
                    lost = await self._source.lost_before(stream, metadata)
                    hidden = max(before, await self._numbers.find_next(stream, lost))
                if hidden == before:
                    return
                await self._append(stream, self._truncated(current, hidden), current)

    def _has_moving_limit(self, metadata: StreamMetadata) -> bool:
        """Return whether the source can hide events that the same limit does not hide on the target."""
        return metadata.max_age is not None or (metadata.max_count is not None and self._entry.leaves_out)

    async def _find_filtered_truncation(self, stream: str, original: StreamMetadata, before: int) -> int:
        """Return the `$tb` for a stream that may have fewer events on the target, where it has been `before`."""
        following = await last_number(self._target.conn, stream) + 1
        uncounted = original if original.max_count is None else original.replace(max_count=None)
        lost = await self._source.lost_before(stream, uncounted)
        hidden = await self._numbers.find_next(stream, lost)
        if before > following:
            # It was computed before the gap at the end was recorded, and would hide future events.
            truncated = await self._numbers.find_next(stream, original.truncate_before or 0)
            return max(hidden, following, min(before, truncated))
        is_hidden_by_count = original.max_count is not None and hidden <= following - original.max_count
        return before if is_hidden_by_count else max(before, hidden)

    async def _write(self, changes: Changes, wanted: Event | None, current: Event | None, hidden: int) -> bool:
        """Write what is missing. Return False if the target's metadata has to be read again."""
        stream = changes.stream
        new = await self._translate(changes, wanted, current, hidden)
        if new is None or (current is not None and (current.data, current.is_json) == (new.data, new.is_json)):
            return True
        if self._has_moving_limit(parse_metadata(new)) and not self._has_moving_limit(parse_metadata(current)):
            await add_to_list(self._target, EXPIRING, stream)
        warn_of_overflow(stream, new.data, self._notice)
        if wanted is not None and wanted.data != new.data and (problem := parse_metadata(wanted).problem):
            self._notice(
                f"the metadata of stream {stream!r} cannot be read ({problem}), so the target gets only a `$tb`; if "
                "the stream needs an ACL or limits, set them on the target with `trio-extreme meta set`"
            )
        # If a deleted stream comes back, the server writes metadata of its own after ours.
        return await self._append(stream, new, current) and not is_soft_delete(current)

    async def replace(self, stream: str, members: dict[str, object], current: Event | None) -> None:
        """Write metadata in place of `current`, unless something else has replaced that."""
        new = NewEvent(METADATA_TYPE, dump_members(members), signature(self._entry), is_json=True)
        with suppress(WrongExpectedVersion):
            expected = NO_STREAM if current is None else current.number
            await retry(self._target.conn.append, metastream(stream), new, expected=expected)
            if is_soft_delete(new):
                await self.confirm_delete(stream)

    async def _append(self, stream: str, new: NewEvent, current: Event | None) -> bool:
        expected = NO_STREAM if current is None else current.number
        try:
            await retry(self._target.conn.append, metadata_stream_of(stream), new, expected=expected)
        except WrongExpectedVersion:
            return False
        return True

    async def _translate(
        self, changes: Changes, wanted: Event | None, current: Event | None, hidden: int
    ) -> NewEvent | None:
        """Return the metadata that the target needs, or None if it may keep what it has."""
        before = parse_metadata(current).truncate_before or 0
        if is_soft_delete(current):
            before = await last_number(self._target.conn, changes.stream) + 1
        if wanted is None:
            if is_soft_delete(current) or hidden > before:
                return self._truncated(current, max(hidden, before))
            return None
        if changes.stream not in (SETTINGS, ALL):
            hidden = await self._find_truncation(changes, wanted, before, hidden)
            if hidden != (parse_metadata(wanted).truncate_before or 0):
                return self._truncated(wanted, hidden)
        own = wanted.metadata or signature(self._entry)
        return NewEvent(wanted.type, wanted.data, own, id=wanted.id, is_json=wanted.is_json)

    async def _find_truncation(self, changes: Changes, wanted: Event, before: int, hidden: int) -> int:
        """Return the `$tb` for the target, where it has been `before`."""
        stream = changes.stream
        metadata = parse_metadata(wanted)
        original = metadata.truncate_before or 0
        # Only earlier metadata can have hidden more than this does.
        may_have_lost = wanted.number > 0 or metadata.max_age is not None
        lost = await self._source.lost_before(stream, metadata) if may_have_lost else 0
        if original or lost:
            hidden = max(hidden, await self._numbers.find_next(stream, max(original, lost)))
        if hidden < before:
            hidden = max(hidden, await self._shown_from(stream, before))
        is_reached = changes.metadata is not None and changes.metadata.id_bytes == wanted.id_bytes
        if original and is_reached and self._entry.leaves_out:
            # Events that are left out at the end have no gap yet. `$tb` must not hide future ones in their place.
            last = changes.events[-1].at if changes.events else await last_number(self._target.conn, stream)
            hidden = min(hidden, last + 1)
        return hidden

    def _truncated(self, base: Event | None, before: int) -> NewEvent:
        data = dump_members({"$tb": before} | without_truncation(base))
        # With the same id, a server would take it for a repetition of what another copy wrote with another `$tb`.
        new_id = None if base is None else uuid5(base.id, str(before))
        return NewEvent(METADATA_TYPE, data, signature(self._entry), id=new_id, is_json=True)

    async def _shown_from(self, stream: str, end: int) -> int:
        """Return the lowest number of the target from which on the source shows all events before `end`."""
        last = await self._source.last_number(stream)
        if last is None:
            return min(end, await last_number(self._target.conn, stream) + 1)
        end = min(end, await self._numbers.find_next(stream, last + 1))
        numbering = await self._numbers.load(stream, 0)
        start = -1
        following = -1
        async for page in self._source.pages(stream):
            for event in page:
                at, limit = numbering.locate(event.number)
                if at < min(limit, end):
                    start = start if at == following else at
                    following = at + 1
            if numbering.locate(page[-1].number)[0] >= end - 1:
                break
        return start if following == end else end
