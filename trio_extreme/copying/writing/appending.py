"""Sends a copy's appends without waiting for each response, and still keeps the order of the log.

A rejected append does not stop those behind it, which would then overtake it. So the next append may follow at once
only if a rejection would mean that nothing is missing. That holds for an append of one event below 64 KiB, which no
server rejects for its size. It is rejected only if another running copy has already used that event number. After any
other append, the copy waits for the response.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby

from trio_extreme.copying.calls import last_number, retry
from trio_extreme.copying.reading.servers import Server, Source
from trio_extreme.copying.selection import CopiedEvent, is_tombstone
from trio_extreme.copying.writing.batches import APPEND_BYTES, cut_into_appends
from trio_extreme.copying.writing.placeholders import append_placeholders
from trio_extreme.errors import AppendsFailed, BadRequest, CopyStopped, FrameTooLarge, WrongExpectedVersion
from trio_extreme.model.appends import NewAppend
from trio_extreme.model.values import ANY, NO_STREAM, Position, WriteResult

BATCH_EVENTS = 500

_LONG_RUN = 32
"""From this many adjacent events of one stream on, one append and a wait are faster than an append for each."""

_LARGE_EVENT = 64 * 1024
"""Bytes from which on a server may be configured to refuse an event."""

_MAX_APPENDS = 2000
"""Appends between two waits, after which the progress is known."""


class TooLarge(Exception):
    """The target has refused an append because of its size."""

    def __init__(self, events: Sequence[CopiedEvent], error: Exception) -> None:
        super().__init__(str(error))
        self.events = events


@dataclass
class Appender:
    """Writes the events of one part of the log, and sets their `is_done`. It serves all attempts at that part."""

    source: Source
    target: Server
    #: Raise `CopyStopped` if the target stores events in another order.
    verifies_order: bool
    batch_bytes: int = APPEND_BYTES
    #: Streams whose appends must not be under way together with later ones.
    contested: set[str] = field(default_factory=set)
    #: Streams that are soft-deleted in this part.
    deleted: set[str] = field(default_factory=set)
    #: The latest event of the log that was appended.
    _furthest: CopiedEvent | None = None

    async def send(self, events: Sequence[CopiedEvent], *, in_batches: bool = False) -> None:
        """Write events, soft deletes and tombstones. Raises `TooLarge`, and the errors of an append."""
        if self._furthest is not None:
            # Events that are still missing were overtaken in an earlier attempt.
            for event in events:
                if event.rank < self._furthest.rank:
                    await self._check_overtaken(event, self._furthest)
        waiting: list[Sequence[CopiedEvent]] = []
        for run in _runs(events, self.batch_bytes):
            first = run[0]
            is_first_of_deleted = first.at == 0 and first.stream in self.deleted
            if first.missing or is_first_of_deleted or is_tombstone(first.original):
                await self._flush(waiting)
                if not await self._clear_way(first):
                    continue
            is_one_append = in_batches or len(run) >= _LONG_RUN or first.stream in self.contested
            if is_one_append or is_first_of_deleted or _size(first) >= _LARGE_EVENT:
                waiting.append(run)
                await self._flush(waiting)
            else:
                waiting += ([event] for event in run)
                if len(waiting) >= _MAX_APPENDS:
                    await self._flush(waiting)
        await self._flush(waiting)

    async def _clear_way(self, event: CopiedEvent) -> bool:
        """Do what has to happen while no append is under way. Return False if that was all for this event."""
        conn = self.target.conn
        if is_tombstone(event.original):
            await retry(conn.delete_stream, event.stream, expected=ANY, hard=True)
            event.is_done = True
            return False
        if event.missing:
            await append_placeholders(conn, event.stream, range(event.at - event.missing, event.at))
        elif (last := await last_number(conn, event.stream)) != NO_STREAM:
            # If another copy has filled and deleted the stream meanwhile, it accepts NO_STREAM again.
            raise WrongExpectedVersion(event.stream, NO_STREAM, last)
        return True

    async def _flush(self, waiting: list[Sequence[CopiedEvent]]) -> None:
        """Append all that wait, and empty the list."""
        if not waiting:
            return
        appends = [NewAppend(run[0].stream, run, expected=run[0].at - 1) for run in waiting]
        try:
            results = await self.target.conn.append_many(appends)
        except AppendsFailed as failure:
            await self._confirm([(waiting[index], failure.written[index]) for index in sorted(failure.written)])  # noqa: ASYNC120 - a cancellation makes the error moot
            if isinstance(failure.error, BadRequest | FrameTooLarge):
                first = next(index for index in range(len(waiting)) if index not in failure.written)
                raise TooLarge(waiting[first], failure.error) from failure
            raise failure.error from None
        await self._confirm(list(zip(waiting, results, strict=True)))
        waiting.clear()

    async def _confirm(self, written: Sequence[tuple[Sequence[CopiedEvent], WriteResult]]) -> None:
        """Mark events as written, and verify their numbers and positions."""
        newest: tuple[Position, CopiedEvent] | None = None
        for run, result in written:
            first = run[0]
            if result.first != first.at:
                problem = f"event {first.at} of stream {first.stream!r} became event {result.first} on the target"
                raise CopyStopped(
                    f"{problem}, which deleted the stream meanwhile; copy to an empty server", first.stream
                )
            for event in run:
                event.is_done = True
            if not self.verifies_order or first.stream.startswith("$$"):
                continue
            self._furthest = first
            if result.position is None:
                continue
            if newest is not None and result.position < newest[0]:
                await self._check_overtaken(newest[1], first)
            newest = result.position, first

    async def _check_overtaken(self, event: CopiedEvent, by: CopiedEvent) -> None:
        """Raise `CopyStopped`, unless the source hides the event: another copy may have read the log without it."""
        if event.stream.startswith("$$") or is_tombstone(event.original):
            return
        if await self.source.event(event.stream, event.original.number) is not None:
            later, earlier = (f"event {one.at} of stream {one.stream!r}" for one in (by, event))
            remedy = "restore to an empty server"
            if isinstance(self.source, Server):
                remedy = "copy to an empty server, or continue with --unordered (keep_order=False)"
            raise CopyStopped(f"the target has stored {later} before {earlier}, unlike the source; {remedy}", by.stream)


def _size(event: CopiedEvent) -> int:
    return len(event.data) + len(event.metadata)


def _runs(events: Sequence[CopiedEvent], most_bytes: int) -> Iterator[list[CopiedEvent]]:
    """Yield the events in lists that can be one append. Large events and small ones are never in the same."""

    def run_of(item: tuple[int, CopiedEvent]) -> tuple[str, int, bool]:
        index, event = item
        # The difference stays the same as long as the numbers have no gap.
        return event.stream, event.at - index, _size(event) >= _LARGE_EVENT

    for _, group in groupby(enumerate(events), run_of):
        run = [event for _, event in group]
        for part in cut_into_appends(run, most_events=BATCH_EVENTS, most_bytes=most_bytes):
            yield run[part]
