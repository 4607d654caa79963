"""Decides which event number each copied event gets on the target, and finds the events that are already there.

A stream on the source can lack numbers, because events were deleted or are not copied. A server accepts no holes, so
there are two ways to continue. `writer.py` asks `Assigner` before it appends.

- If the source shows no earlier event, placeholders can take the missing numbers. For a stream that begins at event 3,
  the target gets three hidden placeholders, and event 3 keeps its number.
- Otherwise the later events are renumbered: events 0, 1 and 4 become 0, 1 and 2. That is a gap, which is recorded on
  the target before the event after it is appended (`numbers.py`).

Two copies that run concurrently must agree on the numbers. If the source is scavenged meanwhile, one copy may have read
events 2 and 3 while the other records a gap in their place. The first append decides. If it has those events, the copy
that recorded the gap withdraws its record.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from trio_extreme.copying.calls import last_number, retry
from trio_extreme.copying.numbers import Gap, Numbering
from trio_extreme.copying.selection import CopiedEvent, Selection
from trio_extreme.copying.state.pair import Pair
from trio_extreme.copying.state.stream_lists import NamedStreams
from trio_extreme.copying.writing.placeholders import PLACEHOLDER_TYPE
from trio_extreme.errors import CopyStopped, WrongExpectedVersion
from trio_extreme.model.values import ANY, NO_STREAM

_MAX_CACHED = 50_000
"""Streams whose last events are remembered."""

_SAMPLE = 100
"""Events of a gap that are read to see whether the source has really lost them."""


@dataclass(slots=True)
class Assignment:
    """The state of a stream on the target, found while its events got their numbers."""

    #: The last number that the target has.
    last: int
    #: True if the stream's metadata may not fit: its numbering has changed, or it is soft-deleted.
    needs_metadata: bool = False
    #: Events that an earlier copy has left out.
    left_out: Sequence[CopiedEvent] = ()


class Assigner:
    """Numbers the events of one copy. With `fills`, it uses placeholders where it can."""

    def __init__(self, pair: Pair, selection: Selection, renumbered: NamedStreams, *, fills: bool) -> None:
        self.fills = fills
        self._source = pair.source
        self._target = pair.target
        self._numbers = pair.numbers
        self._opposite = pair.opposite
        self._selection = selection
        self._renumbered = renumbered
        # The numbers of the last event of a stream that was assigned one, on the source and on the target.
        self._ends: dict[str, tuple[int, int]] = {}
        # The gaps that this copy has recorded for the current part of the log.
        self._own_gaps: dict[str, list[Gap]] = {}

    def begin_part(self) -> None:
        self._own_gaps.clear()
        if len(self._ends) >= _MAX_CACHED:
            self._ends.clear()

    def forget(self, stream: str | None = None) -> None:
        """Ask the target again before the next events of this stream, or of any, get their numbers."""
        if stream is None:
            self._ends.clear()
        else:
            self._ends.pop(stream, None)

    def has_passed(self, stream: str, number: int) -> bool:
        """Return whether this event or a later one is known to have its number, so that a gap here is recorded."""
        return stream in self._ends and number <= self._ends[stream][0]

    async def assign(self, stream: str, events: Sequence[CopiedEvent]) -> Assignment:
        """Set `at` and `missing` of these events. Raises `StreamDeleted` and `CopyStopped`."""
        assigned = None
        end = self._ends.pop(stream, None)
        if end is not None and events[-1].original.number - end[0] == len(events):
            for at, event in enumerate(events, end[1] + 1):
                event.at = at
            assigned = Assignment(end[1])
        while assigned is None:
            assigned = await self._look_up(stream, events)
        last = events[-1]
        if last.at >= assigned.last and last not in assigned.left_out[-1:]:
            self._ends[stream] = (last.original.number, last.at)
        return assigned

    async def leave_out(self, event: CopiedEvent) -> None:
        """Record that an event is not copied, so that the next one gets its number."""
        await self._renumbered.add(event.stream)
        await self._numbers.record(event.stream, [Gap(event.original.number + 1, event.at)], ANY)

    async def find_final_gap(self, stream: str, end: int) -> tuple[Gap, Numbering] | None:
        """Return the unrecorded gap between the target's last event and number `end` of the source, if there is one."""
        # In this order, as in `_look_up`.
        following = await last_number(self._target.conn, stream) + 1
        numbering = await self._numbers.load(stream, end)
        return (Gap(end, following), numbering) if min(numbering.locate(end)) > following else None

    async def record_final_gap(self, stream: str, end: int) -> None:
        """Record that a stream ends with events that are left out. The copy must have passed all before `end`."""
        while found := await self.find_final_gap(stream, end):
            gap, numbering = found
            if numbering.version == NO_STREAM:
                await self._renumbered.add(stream)
            await self._numbers.record(stream, [gap], numbering.version)

    async def _look_up(self, stream: str, events: Sequence[CopiedEvent]) -> Assignment | None:
        """Number the events after what the target has. Return None if the records of gaps have changed meanwhile."""
        # In this order: if no gap is recorded after the number was read, no event had been appended after one.
        last = await last_number(self._target.conn, stream)
        await self._withdraw_filled_gaps(stream, events, last)
        numbering = await self._numbers.load(stream, events[0].original.number)
        gaps, left_out = await self._number(events, numbering, last)
        if shift := await self._compare(stream, [event for event in events if event not in left_out], last):
            await self._record(stream, [shift], numbering)
            return None
        if gaps and not await self._record(stream, gaps, numbering):
            return None
        is_deleted = NO_STREAM < last < events[-1].at and await self._target.last_number(stream) is None
        return Assignment(last, is_deleted or stream in self._own_gaps, sorted(left_out, key=lambda one: one.rank))

    async def _number(
        self, events: Sequence[CopiedEvent], numbering: Numbering, last: int
    ) -> tuple[list[Gap], set[CopiedEvent]]:
        """Return the new gaps, and the events that are in recorded ones."""
        gaps = []
        left_out = set()
        following = last + 1
        for event in events:
            at, limit = numbering.locate(event.original.number)
            if at >= limit:
                left_out.add(event)
                continue
            event.missing = 0
            if at > following:
                if self.fills and await self._hides_all_before(event):
                    event.missing = at - following
                else:
                    if event is events[0]:
                        await self._check_lost(event, at - following, last)
                    at = following
                    gaps.append(Gap(event.original.number, at))
                    numbering.add(gaps[-1])
            event.at = at
            following = max(following, at + 1)
        return gaps, left_out

    async def _hides_all_before(self, event: CopiedEvent) -> bool:
        first = await self._source.first_event(event.stream)
        return first is None or first.number >= event.original.number

    async def _check_lost(self, event: CopiedEvent, size: int, last: int) -> None:
        """Raise `CopyStopped` if the gap before an event has some that an earlier part should have copied."""
        stream = event.stream
        number = event.original.number
        for earlier in await self._source.read(stream, number - 1, min(size, _SAMPLE), backwards=True):
            if earlier.number >= number - size and self._selection.convert(earlier, stream) is not None:
                problem = f"it should have event {earlier.number} of the source, but ends at {last}"
                msg = f"stream {stream!r} has lost events on the target: {problem}; copy to an empty server"
                raise CopyStopped(msg, stream)

    async def _record(self, stream: str, gaps: Sequence[Gap], numbering: Numbering) -> bool:
        if numbering.version == NO_STREAM:
            await self._renumbered.add(stream)
        is_recorded = await self._numbers.record(stream, gaps, numbering.version)
        if is_recorded:
            self._own_gaps.setdefault(stream, []).extend(gaps)
        return is_recorded

    async def _withdraw_filled_gaps(self, stream: str, events: Sequence[CopiedEvent], last: int) -> None:
        gaps = sorted(gap for gap in self._own_gaps.get(stream, ()) if gap.first >= events[0].original.number)
        if gaps and gaps[0].at <= last:
            event = next(event for event in events if event.original.number == gaps[0].first)
            if not await self._holds(event, gaps[0].at):
                await self._numbers.record(stream, [(gap.first, None) for gap in gaps], ANY)
                self._own_gaps[stream] = []

    async def _holds(self, event: CopiedEvent, at: int) -> bool:
        """Return whether a number that the target has used is this event's. Unlike a read, it finds hidden events."""
        if at == 0 and await self._target.last_number(event.stream) is None:
            # A soft-deleted stream would accept the append.
            return False
        try:
            await retry(self._target.conn.append, event.stream, event, expected=at - 1)
        except WrongExpectedVersion:
            return False
        return True

    async def _compare(self, stream: str, events: Sequence[CopiedEvent], last: int) -> Gap | None:
        """Raise `CopyStopped` if the target has other events in place of these. Hidden ones cannot be compared.

        On the way back, the target's stream may end with events that the first copy has left out. Return the gap that
        puts the new events after them.
        """
        present = [event for event in events if event.at <= last]
        if not present:
            return None
        shown = await self._target.read(stream, present[0].at, present[-1].at - present[0].at + 1)
        found = {event.number: event for event in shown}
        may_differ = self._opposite is not None and self._opposite.leaves_out
        for event in present:
            other = found.get(event.at)
            if other is None:
                if may_differ and self._is_newer_than_opposite(event) and not await self._holds(event, event.at):
                    return Gap(event.original.number, last + 1)
            elif other.id_bytes != event.id_bytes and PLACEHOLDER_TYPE not in (other.type, event.type):
                if may_differ:
                    return Gap(event.original.number, last + 1)
                raise other_event(stream, event.at)
        return None

    def _is_newer_than_opposite(self, event: CopiedEvent) -> bool:
        end = self._opposite and self._opposite.target_position
        position = event.original.position
        return end is not None and position is not None and position > end


def other_event(stream: str, number: int) -> CopyStopped:
    """Return the error for a stream that both sides have with different events."""
    problem = f"event {number} of stream {stream!r} on the target is not the source's: somebody else has written there"
    return CopyStopped(f"{problem}; copy to an empty server. `copy` can also omit it with --filter-streams", stream)
