"""The numbers that events get on the target.

Event n of a stream becomes event n, until the source has lost events of that stream, or some are left out. Later events
then move up. Each such gap is recorded in a stream of the target before the first event after it is appended. So every
copy gives an event the same number, even if it continues on another machine or runs beside another one. Memory holds
only where the last event of recently used streams is.

If the source is scavenged while two copies run, one may still hold the events of a gap that the other records. The
first append decides: if it has those events, the gap is withdrawn.

A server that was itself the target of a copy has such records too. If it is the source, they apply the other way round,
so that everything can be copied back.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import NamedTuple

import trio

from trio_extreme.client.connection import Connection
from trio_extreme.copying.calls import last_event, last_number, retry
from trio_extreme.errors import WrongExpectedVersion
from trio_extreme.model.events import NewEvent, RecordedEvent
from trio_extreme.model.metadata import StreamMetadata
from trio_extreme.model.values import ANY, MAX_NARROW_NUMBER, MAX_NUMBER, NO_STREAM

PROGRESS = "$copy-progress"
"""The stream of a target that says how far it is."""

_GAPS = "$copy-gaps-"
"""The beginning of the names of the streams with gaps."""

_MAX_CACHED = 50_000
"""Streams whose last events are remembered."""


class Gap(NamedTuple):
    """From event `first` of the source on, events continue as event `at` of the target."""

    first: int
    at: int


class _Numbering:
    """The gaps of one stream, as far back as they are needed."""

    def __init__(self, gaps: dict[int, int], version: int) -> None:
        self._gaps = sorted(map(Gap._make, ({0: 0} | gaps).items()))
        #: The number of the last record.
        self.version = version

    def locate(self, number: int) -> tuple[int, int]:
        """Return the number that an event has if it is there, and that of the first event after the next gap."""
        index = bisect_right(self._gaps, (number, MAX_NUMBER))
        gap = self._gaps[index - 1]
        return number - gap.first + gap.at, self._gaps[index].at if index < len(self._gaps) else MAX_NUMBER

    def add(self, gap: Gap) -> None:
        """Add a gap, or replace one before the same event."""
        index = bisect_left(self._gaps, (gap.first, 0))
        is_known = index < len(self._gaps) and self._gaps[index].first == gap.first
        self._gaps[index : index + is_known] = [gap]


class Assignment(NamedTuple):
    """The numbers of some events on the target."""

    #: For each event its number there, or None if an earlier copy left it out.
    numbers: Sequence[int | None]
    #: The number of the last event that the stream has already, as far as it is known.
    last: int
    #: The gaps that this copy has just recorded for them.
    gaps: Sequence[Gap] = ()


class Numbers:
    """Finds the numbers on the target. `is_reverse` is whether the source was itself the target of a copy."""

    def __init__(self, source: Connection, target: Connection, *, is_reverse: bool) -> None:
        self._source = source
        self._target = target
        self._is_reverse = is_reverse
        # The numbers of the last event of a stream that was assigned one, on the source and on the target.
        self._ends: dict[str, tuple[int, int]] = {}

    async def assign(self, stream: str, numbers: Sequence[int]) -> Assignment:
        """Return where the events with these ascending numbers go. Raises `StreamDeleted`."""
        assigned = await self._assign(stream, numbers)
        if assigned.numbers[-1] is None:
            self._ends.pop(stream, None)
        else:
            if len(self._ends) >= _MAX_CACHED:
                self._ends.clear()
            self._ends[stream] = (numbers[-1], assigned.numbers[-1])
        return assigned

    async def _assign(self, stream: str, numbers: Sequence[int]) -> Assignment:
        end = self._ends.get(stream)
        is_new = end is None and not (numbers[0] or self._is_reverse)
        # Expecting NO_STREAM is not enough for event 0, because a soft-deleted stream accepts it.
        if is_new and await last_number(self._target, stream) == NO_STREAM:
            end = (-1, -1)
        if end is not None and numbers[-1] - end[0] == len(numbers):
            await trio.lowlevel.checkpoint()
            return Assignment(range(end[1] + 1, end[1] + 1 + len(numbers)), end[1])
        while True:
            # In this order: if no gap is recorded after the number was read, no event had been appended after one.
            last = await last_number(self._target, stream)
            numbering = await self._load(stream, numbers[0])
            assigned: list[int | None] = []
            gaps = []
            following = last + 1
            for number in numbers:
                at, limit = numbering.locate(number)
                if at >= limit:
                    assigned.append(None)
                    continue
                if at > following:
                    at = following
                    gaps.append(Gap(number, at))
                    numbering.add(gaps[-1])
                assigned.append(at)
                following = max(following, at + 1)
            if not gaps or await self._record(stream, gaps, numbering.version):
                return Assignment(assigned, last, gaps)

    async def _record(self, stream: str, gaps: Sequence[tuple[int, int | None]], version: int) -> bool:
        """Record gaps. Return False if another copy has recorded some meanwhile."""
        event = NewEvent.json("Gaps", gaps)
        try:
            await retry(self._target.append, _GAPS + stream, event, expected=version)
        except WrongExpectedVersion:
            return False
        return True

    async def _load(self, stream: str, number: int) -> _Numbering:
        """Read the gaps of a stream, from the last one before an event on."""
        gaps: dict[int, int] = {}
        if self._is_reverse:
            await retry(self._read, self._source, stream, number, gaps, is_reverse=True)
        version = await retry(self._read, self._target, stream, number, gaps, is_reverse=False)
        return _Numbering(gaps, version)

    async def _read(self, conn: Connection, stream: str, number: int, gaps: dict[int, int], *, is_reverse: bool) -> int:
        version: int = NO_STREAM
        found: dict[int, int] = {}
        withdrawn: set[int] = set()
        async for event in conn.read_stream(_GAPS + stream, backwards=True, missing_ok=True, page_size=20):
            version = max(version, event.number)
            for first, at in event.json():
                if at is None:
                    withdrawn.add(first)
                elif first not in withdrawn:
                    found.setdefault(*((at, first) if is_reverse else (first, at)))
            if found and min(found) <= number:
                break
        gaps.update(found)
        return version

    async def leave_out(self, stream: str, number: int) -> None:
        """Record that an event is not copied, so that the next one gets its number."""
        numbering = await self._load(stream, number)
        await self._record(stream, [Gap(number + 1, numbering.locate(number)[0])], numbering.version)

    async def withdraw(self, stream: str, gaps: Sequence[Gap]) -> None:
        """Record that these gaps do not exist."""
        await self._record(stream, [(gap.first, None) for gap in gaps], ANY)

    def forget(self, stream: str) -> None:
        """Ask the target again before the next events of this stream get their numbers."""
        self._ends.pop(stream, None)

    async def find_next(self, stream: str, number: int) -> int:
        """Return the number on the target of the first event from `number` on."""
        return min(await self._locate(stream, number))

    async def _locate(self, stream: str, number: int) -> tuple[int, int]:
        source, at = self._ends.get(stream, (-1, -2))
        if source == at and not self._is_reverse:
            # Events only ever move up, so there was no gap.
            await trio.lowlevel.checkpoint()
            return number, MAX_NUMBER
        return (await self._load(stream, number)).locate(number)

    async def find(self, stream: str, number: int) -> int | None:
        """Return the number of an event on the target, or None if it is in a recorded gap."""
        at, limit = await self._locate(stream, number)
        return at if at < limit else None

    def has_passed(self, stream: str, number: int) -> bool:
        """Return whether this event or a later one is known to have its number, so that a gap here is recorded."""
        return stream in self._ends and number <= self._ends[stream][0]

    async def translate_metadata(self, stream: str, event: RecordedEvent) -> bytes:
        """Return metadata with the number that its `$tb` has on the target."""
        metadata = StreamMetadata.parse(event.data, is_json=event.is_json)
        before = metadata.truncate_before
        if not before or is_soft_delete(event):
            await trio.lowlevel.checkpoint()
            return event.data
        new = await self.find_next(stream, before)
        return event.data if new == before else metadata.replace(truncate_before=new).to_json()


def is_soft_delete(event: RecordedEvent | None) -> bool:
    """Return whether metadata deletes its stream. Up to 3.9, servers write the largest number that they know."""
    if event is None:
        return False
    before = StreamMetadata.parse(event.data, is_json=event.is_json).truncate_before
    return before in (MAX_NUMBER, MAX_NARROW_NUMBER)


async def find_numbers(source: Connection, target: Connection) -> Numbers:
    return Numbers(source, target, is_reverse=await last_event(source, PROGRESS) is not None)
