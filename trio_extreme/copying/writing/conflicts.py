"""Looks for changes on the target that a copy would overwrite, hide or skip. It writes nothing."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from trio_extreme.copying.calls import last_number, run_concurrently
from trio_extreme.copying.groups import read_groups
from trio_extreme.copying.projections.emitted import EmittedStreams, stream_of_parked
from trio_extreme.copying.reading.backup import Backup
from trio_extreme.copying.selection import Changes, Selection, is_soft_delete, metadata_stream_of, parse_metadata
from trio_extreme.copying.state.pair import Pair
from trio_extreme.copying.state.record import Entry
from trio_extreme.copying.writer import hard_deleted
from trio_extreme.copying.writing.metadata import SIGNED, is_signed, without_truncation
from trio_extreme.copying.writing.number_assignment import other_event
from trio_extreme.copying.writing.placeholders import PLACEHOLDER_TYPE
from trio_extreme.errors import CopyStopped, StreamDeleted
from trio_extreme.model.events import Event, LogEvent
from trio_extreme.model.metadata import metastream
from trio_extreme.model.values import Position

MERGE = "--merge (merge=True)"


@dataclass
class Conflicts:
    """The search before one run of a copy. `entry` is None before its first run."""

    pair: Pair
    selection: Selection
    entry: Entry | None
    merge: bool
    # Metadata that the copy has written, from the last pages, and what the server has made of it.
    _signed: dict[str, Event] = field(default_factory=dict)
    _rewritten: set[Event] = field(default_factory=set)

    async def refuse(self) -> None:
        """Raise `CopyStopped` for the first conflict."""
        pair = self.pair
        is_reversal = pair.opposite is not None and not self.merge
        # The target's events have passed filter and function already, unless they are still to be copied from there.
        grouping = self.selection if is_reversal else Selection()
        emitted = EmittedStreams(pair.target)
        async for page in pair.target.log(self._find_start()):
            await emitted.learn(page, self.selection.includes)
            self._find_rewritten(page)
            streams = [
                one for one in grouping.group(page) if self.selection.includes(one.stream) and one.stream not in emitted
            ]
            await run_concurrently(self._refuse_uncopied if is_reversal else self._refuse_foreign, streams)
        await self._refuse_replaced_events()

    async def _refuse_replaced_events(self) -> None:
        """Raise `CopyStopped` if a backup shows events for which the restore of another one wrote placeholders."""
        source = self.pair.source
        entry = self.entry
        # The log of a server has its hidden events too, so placeholders stand only for events that are gone for ever.
        if not (isinstance(source, Backup) and entry and entry.has_placeholders):
            return
        if await source.resume_after(entry.last) is not None:
            return
        async for page in self.pair.target.log():
            ends = {event.stream: event for event in page if event.type == PLACEHOLDER_TYPE}
            await run_concurrently(self._refuse_replaced, ends.values())

    async def _refuse_replaced(self, placeholder: Event) -> None:
        source = self.pair.source
        stream = placeholder.stream
        number = await self.pair.numbers.find_original(stream, placeholder.number)
        if number is None or await source.event(stream, number) is None:
            return
        metadata = parse_metadata(await source.last_event(metadata_stream_of(stream)))
        if number >= await source.lost_before(stream, metadata):
            problem = f"an earlier restore wrote a placeholder in place of event {number} of stream {stream!r}"
            raise CopyStopped(f"{problem}, which this backup has; restore to an empty server", stream)

    def _find_start(self) -> Position | None:
        """Return the position in the target's log up to which it is known to fit the source."""
        opposite = self.pair.opposite
        if opposite is not None and not (self.merge and self.entry):
            return opposite.last.position if opposite.last else None
        return self.entry.target_position if self.entry else None

    def _find_rewritten(self, page: Sequence[LogEvent]) -> None:
        """Find the metadata that the server wrote after ours, when a soft-deleted stream came back."""
        earlier = self._signed
        self._signed = {}
        self._rewritten.clear()
        for event in page:
            ours = self._signed.get(event.stream) or earlier.get(event.stream)
            if is_signed(event, self.entry):
                self._signed[event.stream] = event
            elif ours is not None and _is_rewriting(event, ours):
                self._rewritten.add(event)

    # --- a reversal: the source must have everything that the target has

    async def _refuse_uncopied(self, changes: Changes) -> None:
        if not await self._is_copied(changes):
            stream = changes.stream
            raise CopyStopped(
                f"the source was filled from this target, and lacks the target's later changes to stream {stream!r}. "
                f"If you have swapped source and target, swap them back; to copy anyway, use {MERGE}",
                stream,
            )

    async def _is_copied(self, changes: Changes) -> bool:
        source = self.pair.source
        stream = changes.stream
        if await source.is_hard_deleted(stream):
            return True
        if changes.tombstone is not None:
            return False
        if event := _last_real_event(changes):
            number = await self.pair.numbers.find_original(stream, event.number)
            if number is not None and not await self._may_be_on_source(event, number):
                return False
        current = await self._foreign_metadata(changes)
        if current is None:
            return True
        with suppress(StreamDeleted):
            original = await source.last_event(metadata_stream_of(stream))
            is_same = original is not None and original.id_bytes == current.id_bytes
            return is_same or (is_soft_delete(original) and is_soft_delete(current))
        return True

    async def _may_be_on_source(self, event: Event, number: int) -> bool:
        """Return whether the source has this event of the target under that number, or hides that number."""
        source = self.pair.source
        if (found := await source.event(event.stream, number)) is not None:
            return found.id_bytes == event.id_bytes
        if (last := await source.last_number(event.stream)) is not None:
            return last >= number
        with suppress(StreamDeleted):
            return is_soft_delete(await source.last_event(metadata_stream_of(event.stream)))
        return True

    # --- any other copy: the target may have streams of its own

    async def _refuse_foreign(self, changes: Changes) -> None:
        stream = changes.stream
        if changes.tombstone is not None and await self.pair.source.last_number(stream) is not None:
            raise hard_deleted(stream)
        if event := _last_real_event(changes):
            await self._refuse_other_event(event)
            await self._refuse_other_end(changes)
            await self._refuse_deleting_later_event(event)
        current = await self._foreign_metadata(changes)
        if current is None or (self.merge and self.entry) or await self._has_lost_its_group(stream):
            return
        if await self._hides_events(stream, current):
            remedy = f", or use {MERGE} if you have deleted the events on purpose" if self.entry else ""
            problem = (
                f"stream {stream!r} was deleted or truncated on the target, and its event numbers cannot be reused"
            )
            raise CopyStopped(f"{problem}; copy to an empty server{remedy}", stream)

    async def _has_lost_its_group(self, stream: str) -> bool:
        """Return whether this stream holds the parked events of a group that does not exist on the target.

        Deleting a group also deletes that stream. This is no conflict: a cut-over that creates the group again makes
        the events visible again.
        """
        if not stream_of_parked(stream):
            return False
        return all(group.own_stream("parked") != stream for group in (await read_groups(self.pair.target)).values())

    async def _refuse_other_event(self, event: Event) -> None:
        source = self.pair.source
        stream = event.stream
        number = await self.pair.numbers.find_original(stream, event.number)
        if number is None:
            return
        if (found := await source.event(stream, number)) is not None:
            if found.id_bytes != event.id_bytes and found.type != PLACEHOLDER_TYPE:
                raise other_event(stream, event.number)
        elif not (self.merge or self.pair.entries or self.pair.record.is_format_1) and await self._is_shared(event):
            problem = (
                f"both servers have stream {stream!r}, and the source does not show the target's event {event.number}"
            )
            remedy = f"if you have swapped source and target, swap them back; if the event belongs there, use {MERGE}"
            raise CopyStopped(f"{problem}; {remedy}", stream)

    async def _refuse_other_end(self, changes: Changes) -> None:
        """Compare the source's last event if the target's stream is longer. Only the log has it if it is hidden."""
        opposite = self.pair.opposite
        if len(changes.events) == 1 or (opposite is not None and opposite.leaves_out):
            return
        stream = changes.stream
        for last in await self.pair.source.read(stream, None, 1, backwards=True):
            at = await self.pair.numbers.find(stream, last.number)
            other = next((event for event in changes.events if event.original.number == at), None)
            if other is None or other.id_bytes == last.id_bytes or PLACEHOLDER_TYPE in (other.type, last.type):
                return
            if self.selection.convert(last, stream) is not None:
                raise other_event(stream, other.original.number)

    async def _refuse_deleting_later_event(self, event: Event) -> None:
        """Raise `CopyStopped` if a backup would delete a stream that is longer on the target than it ever was."""
        source = self.pair.source
        stream = event.stream
        # Format 1 does not say where a deleted stream ended.
        if not (isinstance(source, Backup) and source.has_positions) or await source.last_number(stream) is not None:
            return
        if event.number <= source.end_before_tombstone(stream):
            return
        if self.entry and await source.resume_after(self.entry.last) is not None:
            return
        is_deleted = await source.is_hard_deleted(stream) or is_soft_delete(await source.last_event(metastream(stream)))
        if is_deleted and await self.pair.target.event(stream, event.number) is not None:
            problem = f"the backup deletes stream {stream!r}, and never had the target's event {event.number}"
            raise CopyStopped(f"{problem}; delete that stream yourself, or restore to an empty server", stream)

    async def _is_shared(self, event: Event) -> bool:
        """Return whether the source has used the name of an event's stream, and no copy is known to have written it."""
        source = self.pair.source
        target = self.pair.target
        stream = event.stream
        if await target.event(stream, event.number) is None:
            return False
        try:
            original = await source.last_event(metadata_stream_of(stream))
            current = await target.last_event(metadata_stream_of(stream))
        except StreamDeleted:
            return True
        last = await source.last_number(stream)
        if last is None:
            return is_soft_delete(original)
        return last < event.number or current is None or not current.metadata.startswith(SIGNED)

    async def _hides_events(self, stream: str, current: Event) -> bool:
        """Return whether metadata hides events that the source shows, and a copy would leave it at that."""
        source = self.pair.source
        with suppress(StreamDeleted):
            if not is_soft_delete(current) and await source.last_event(metadata_stream_of(stream)) is not None:
                return False
        first = await source.first_event(stream)
        if first is None:
            return False
        at = await self.pair.numbers.find_next(stream, first.number)
        if is_soft_delete(current):
            return at <= await last_number(self.pair.target.conn, stream)
        return at < (parse_metadata(current).truncate_before or 0)

    async def _foreign_metadata(self, changes: Changes) -> Event | None:
        """Return the metadata in these changes if it is still the last, and was not written by this copy."""
        seen = changes.metadata
        if seen is None or is_signed(seen.original, self.entry) or seen.original in self._rewritten:
            return None
        with suppress(StreamDeleted):
            current = await self.pair.target.last_event(seen.stream)
            return current if current is not None and current.number == seen.original.number else None
        return None


def _is_rewriting(event: Event, earlier: Event) -> bool:
    is_next = event.number == earlier.number + 1
    return is_next and not is_soft_delete(event) and without_truncation(event) == without_truncation(earlier)


def _last_real_event(changes: Changes) -> Event | None:
    return next((event.original for event in reversed(changes.events) if event.type != PLACEHOLDER_TYPE), None)
