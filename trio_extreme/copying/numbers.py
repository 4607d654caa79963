"""The numbers that events have on the target, in streams that are renumbered.

Event n of a stream is event n, unless events are left out and no placeholders take their numbers. Later events then
move up. Each such gap is recorded in a stream of the target before the first event after it is appended. So every copy
gives an event the same number, even if it continues on another machine or runs beside another one.

On the way back, the records of the first copy apply the other way round.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import NamedTuple

import trio

from trio_extreme.copying.calls import retry
from trio_extreme.copying.reading.servers import Server, Source
from trio_extreme.copying.state.record import Entry
from trio_extreme.copying.state.stream_lists import RENUMBERED
from trio_extreme.errors import WrongExpectedVersion
from trio_extreme.model.events import NewEvent
from trio_extreme.model.values import MAX_NUMBER, NO_STREAM

GAPS = "$copy-gaps-"
"""The beginning of the names of the streams with gaps."""

_PAGE = 20
"""Records that are read at a time. Usually only the last one is needed."""


class Gap(NamedTuple):
    """From event `first` of the source on, events continue as event `at` of the target."""

    first: int
    at: int


class Numbering:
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


class Numbers:
    """Reads and writes the records of gaps. `opposite` is the copy from the target to the source, if there was one."""

    def __init__(self, source: Source, target: Server, opposite: Entry | None) -> None:
        #: False while no stream is known to be renumbered, which saves looking for records.
        self.has_gaps = False
        self._source = source
        self._target = target
        self._opposite = opposite

    async def refresh(self) -> None:
        """Find out whether any stream is renumbered."""
        if self._opposite and not self.has_gaps:
            self.has_gaps = self._opposite.began_in_format_1 or await self._source.last_event(RENUMBERED) is not None
        if not self.has_gaps:
            self.has_gaps = await self._target.last_event(RENUMBERED) is not None

    async def load(self, stream: str, number: int) -> Numbering:
        """Read the gaps of a stream, from the last one before an event on."""
        if not self.has_gaps:
            await trio.lowlevel.checkpoint()
            return Numbering({}, NO_STREAM)
        reverse: dict[int, int] = {}
        if self._opposite:
            reverse, _ = await _read_gaps(self._source, stream, number, is_reverse=True)
        gaps, version = await _read_gaps(self._target, stream, number, is_reverse=False)
        return Numbering(reverse | gaps, version)

    async def record(self, stream: str, gaps: Sequence[tuple[int, int | None]], version: int) -> bool:
        """Record gaps, or withdraw those whose `at` is None. Return False if another copy was first."""
        self.has_gaps = True
        try:
            await retry(self._target.conn.append, GAPS + stream, NewEvent.json("Gaps", gaps), expected=version)
        except WrongExpectedVersion:
            return False
        return True

    async def find(self, stream: str, number: int) -> int | None:
        """Return the number of an event on the target, or None if it is in a recorded gap."""
        at, limit = (await self.load(stream, number)).locate(number)
        return at if at < limit else None

    async def find_next(self, stream: str, number: int) -> int:
        """Return the number on the target of the first event from `number` on."""
        return min((await self.load(stream, number)).locate(number))

    async def find_original(self, stream: str, at: int) -> int | None:
        """Return the number that an event of the target has on the source, or None if it is in a recorded gap."""
        gaps: dict[int, int] = {}
        if self.has_gaps:
            if self._opposite:
                gaps, _ = await _read_gaps(self._source, stream, at, is_reverse=False)
            gaps |= (await _read_gaps(self._target, stream, at, is_reverse=True))[0]
        number, limit = Numbering(gaps, NO_STREAM).locate(at)
        return number if number < limit else None


async def _read_gaps(side: Source, stream: str, number: int, *, is_reverse: bool) -> tuple[dict[int, int], int]:
    """Return the gaps from the last one before `number` on, and the number of the last record."""
    version: int = NO_STREAM
    found: dict[int, int] = {}
    withdrawn: set[int] = set()
    start = None
    while start != -1 and (page := await side.read(GAPS + stream, start, _PAGE, backwards=True)):
        for event in page:
            version = max(version, event.number)
            for first, at in event.json():
                if at is None:
                    withdrawn.add(first)
                elif first not in withdrawn:
                    found.setdefault(*((at, first) if is_reverse else (first, at)))
            if found and min(found) <= number:
                return found, version
        start = page[-1].number - 1
    return found, version
