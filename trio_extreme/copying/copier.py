"""`open_copier`: copy everything that programs have written to a server to another one, and then follow it.

The source's log is copied in parts, one after another. While one part is written, with its streams side by side, the
next one is read. A checkpoint is stored on the target about once a second. Events after the checkpoint are written
again by the next copy, which changes nothing (see `writer`).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from itertools import groupby

import trio

from trio_extreme.client.connection import Connection
from trio_extreme.copying.calls import NO_ANSWER, insist, logger, side_by_side
from trio_extreme.copying.groups import GroupLeft, copy_groups
from trio_extreme.copying.numbers import PROGRESS, Numbers, find_numbers
from trio_extreme.copying.selection import Change, Changes, Selection
from trio_extreme.copying.writer import Writer
from trio_extreme.errors import CopyStopped
from trio_extreme.model.events import LogEvent, NewEvent
from trio_extreme.model.filters import Filter
from trio_extreme.model.metadata import StreamMetadata, stream_of
from trio_extreme.model.values import ANY, Position
from trio_extreme.net.nursery import open_plain_nursery

_RECORDS = 100
"""Events that `PROGRESS` keeps. Copies of different selections share it."""

_PAGE_EVENTS, _PART_PAGES = 4000, 8
"""The size of a part. Pages of large events have fewer, to stay near 1 MiB. Up to two parts are in memory."""

_BETWEEN_RECORDS = 1.0
"""Seconds between two events in `PROGRESS`."""


@dataclass(frozen=True, slots=True)
class CopyStatus:
    """The progress of a copy."""

    #: Everything in the source's log up to here is on the target; None before the first events are.
    position: Position | None
    #: The number of events that this copier has written, or found on the target.
    events: int
    #: The age in seconds of the oldest event that waits to be written; 0 if none waits, and None before the first.
    behind: float | None


class Copier:
    """A copy that is running. `open_copier` makes it."""

    def __init__(
        self,
        source: Connection,
        target: Connection,
        selection: Selection,
        *,
        keep_order: bool,
        on_too_large: Callable[[str], object] | None,
    ) -> None:
        self._source = source
        self._target = target
        self._selection = selection
        self._keep_order = keep_order
        self._on_too_large = on_too_large
        self._numbers: Numbers
        self._writer: Writer
        self._put, self._pages = trio.open_memory_channel["Sequence[LogEvent]"](_PART_PAGES)
        self._last: LogEvent | None = None
        self._oldest_unwritten: LogEvent | None = None
        self._position: Position | None = None
        self._recorded_at = 0.0
        self._moved = trio.lowlevel.ParkingLot()

    @property
    def status(self) -> CopyStatus:
        """The progress at this moment."""
        behind = None if self._position is None else 0.0
        if self._oldest_unwritten is not None:
            behind = max(0.0, (datetime.now(UTC) - self._oldest_unwritten.created).total_seconds())
        return CopyStatus(self._position, self._writer.events, behind)

    async def caught_up(self) -> None:
        """Wait until everything is copied that the source has at this moment."""

        async def find_last() -> Position | None:
            async for event in self._source.read_all(backwards=True, count=1):
                return event.position
            return None

        last = await insist(find_last)
        while last is not None and (self._position is None or self._position < last):
            await self._moved.park()
        if self._last is not None:
            await self._record(self._last)

    async def copy_groups(self) -> list[GroupLeft]:
        """Create the groups of all copied streams, or update them, to start where they are on the source.

        The last event that a group has handled comes once more. Once a group on the target has a checkpoint, it
        continues from there. Return the groups that have to be created by hand, because their streams are not copied:
        for each its stream, its name, and its settings, or None if they are some that this library would refuse.
        """
        return await copy_groups(self._source, self._target, self._numbers, self._selection.includes)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Copy until this is cancelled."""
        self._numbers = await find_numbers(self._source, self._target)
        self._writer = Writer(self._source, self._target, self._numbers, self._on_too_large)
        await self._load()
        task_status.started()
        async with open_plain_nursery() as nursery:
            nursery.start_soon(self._read)
            while True:
                events = list(await self._pages.receive())
                self._oldest_unwritten = events[0]
                with suppress(trio.WouldBlock):
                    while len(events) < _PAGE_EVENTS * _PART_PAGES:
                        events += self._pages.receive_nowait()
                for changes in self._in_steps(events):
                    await side_by_side(self._writer.place, changes)
                    # Links last, because they need the numbers of the other events.
                    await side_by_side(self._writer.write, [one for one in changes if not one.has_links])
                    await side_by_side(self._writer.write, [one for one in changes if one.has_links])
                self._last = events[-1]
                self._position = self._last.position
                if trio.current_time() >= self._recorded_at + _BETWEEN_RECORDS:
                    await self._record(self._last)
                if not self._pages.statistics().current_buffer_used:
                    self._oldest_unwritten = None
                self._moved.unpark_all()

    def _in_steps(self, events: Sequence[LogEvent]) -> Iterator[Sequence[Changes]]:
        """Yield the changes that may be written side by side."""
        if self._keep_order:
            for _, run in groupby(events, lambda event: stream_of(event.stream)):
                yield self._selection.group(run)
        else:
            yield self._selection.group(events)

    async def _read(self) -> None:
        after = self._position
        while True:
            try:
                async with self._source.subscribe_all(after=after, on_ahead="raise", page_size=_PAGE_EVENTS) as log:
                    async for events in log.batches():
                        await self._put.send(events)
                        after = events[-1].position
            except NO_ANSWER as error:
                logger.info("%s; reading on", error)

    # --- the checkpoint

    async def _load(self) -> None:
        """Load the checkpoint from the target. Raises `CopyStopped` if it was filled from another server."""

        async def read() -> dict[str, str] | None:
            async for event in self._target.read_stream(PROGRESS, backwards=True, missing_ok=True, require_master=True):
                stored: dict[str, str] = event.json()
                if stored["selection"] == str(self._selection):
                    return stored
            return None

        stored = await insist(read)
        if stored is None:
            limit = StreamMetadata(max_count=_RECORDS)
            await insist(partial(self._target.set_metadata, PROGRESS, limit))
            return
        position = Position.parse(stored["position"])

        async def check() -> None:
            async for event in self._source.read_all(start=position, count=1):
                if event.position == position and str(event.id) != stored["id"]:
                    msg = f"the target was filled from another server; to start again, delete its stream {PROGRESS!r}"
                    raise CopyStopped(msg, PROGRESS)

        await insist(check)
        self._position = position

    async def _record(self, last: LogEvent) -> None:
        """Store the checkpoint on the target."""
        self._recorded_at = trio.current_time()
        where = {"position": str(last.position), "id": str(last.id), "selection": str(self._selection)}
        await insist(partial(self._target.append, PROGRESS, NewEvent.json("CopyProgress", where), expected=ANY))


@asynccontextmanager
async def open_copier(
    source: Connection,
    target: Connection,
    *,
    filter: Filter | None = None,
    change: Change | None = None,
    origin: bool = False,
    keep_order: bool = False,
    on_too_large: Callable[[str], object] | None = None,
) -> AsyncIterator[Copier]:
    """Copy from one server to another while the block runs.

    It first copies what is there and then what is written, each event once, with its id and its number. Servers may
    stop and start meanwhile. The next copy continues where this one was, on any machine. Leaving the block ends it at
    once. If it cannot continue, the block is cancelled and raises `CopyStopped`, or the error of the server.

    - `filter` selects events by their stream or type. `change` gets each event and returns it, a `NewEvent` with other
      content, or None to leave it out. What is left out shifts the numbers of later events.
    - `origin` adds an event's old number, position and time to its metadata, as `origin`.
    - `keep_order` keeps the order of the whole log, by appending one event after another. That is slow. Otherwise only
      the events of each stream are in order.
    - `on_too_large` gets a sentence about each event that the target refuses because of its size. Without it, such an
      event ends the copy.
    """
    selection = Selection(filter, change, origin=origin)
    copier = Copier(source, target, selection, keep_order=keep_order, on_too_large=on_too_large)
    async with open_plain_nursery() as nursery:
        await nursery.start(copier.run)
        yield copier
        nursery.cancel_scope.cancel()
