"""`open_copier`: copy everything that programs have written to a server to another one, and then follow it.

The source's log is copied in parts, one after another. While one part is written, with its streams side by side, the
next one is read. A checkpoint is stored on the target about once a second. Events after the checkpoint are written
again by the next copy, which changes nothing (see `writer`).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import groupby

import trio

from trio_extreme.client.connection import Connection
from trio_extreme.copying.calls import NO_ANSWER, logger, read_events, retry, run_concurrently
from trio_extreme.copying.groups import UncopiedGroup, copy_groups
from trio_extreme.copying.numbers import PROGRESS, find_numbers
from trio_extreme.copying.selection import Change, Selection
from trio_extreme.copying.writer import Writer
from trio_extreme.errors import CopyStopped
from trio_extreme.model.events import LogEvent, NewEvent
from trio_extreme.model.filters import Filter
from trio_extreme.model.metadata import StreamMetadata, stream_of
from trio_extreme.model.values import ANY, Position
from trio_extreme.net.nursery import open_plain_nursery

_MAX_CHECKPOINTS = 100
"""Events that `PROGRESS` keeps. Copies of different selections share it."""

_PAGE_EVENTS, _PART_PAGES = 4000, 8
"""The size of a part. Pages of large events have fewer, to stay near 1 MiB. Up to two parts are in memory."""

_CHECKPOINT_INTERVAL = 1.0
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

    def __init__(self, writer: Writer, position: Position | None, *, keep_order: bool) -> None:
        self._writer = writer
        self._source, self._target = writer.source, writer.target
        self._selection = writer.selection
        self._keep_order = keep_order
        self._put, self._pages = trio.open_memory_channel[Sequence[LogEvent]](_PART_PAGES)
        self._last: LogEvent | None = None
        self._oldest_unwritten: LogEvent | None = None
        self._position = position
        self._saved_at = 0.0
        self._progressed = trio.lowlevel.ParkingLot()

    @property
    def status(self) -> CopyStatus:
        """The progress at this moment."""
        behind = None if self._position is None else 0.0
        if self._oldest_unwritten is not None:
            behind = max(0.0, (datetime.now(UTC) - self._oldest_unwritten.created).total_seconds())
        return CopyStatus(self._position, self._writer.events, behind)

    async def caught_up(self) -> None:
        """Wait until everything is copied that the source has at this moment."""
        for last in await read_events(self._source.read_all, backwards=True, count=1):
            while self._position is None or self._position < last.position:
                await self._progressed.park()
        if self._last is not None:
            await self._save_checkpoint(self._last)

    async def copy_groups(self) -> list[UncopiedGroup]:
        """Create the groups of all copied streams, or update them, to start where they are on the source.

        The last event that a group has handled comes once more. Once a group on the target has a checkpoint, it
        continues from there. Return the groups that have to be created by hand, because their streams are not copied:
        for each its stream, its name, and its settings, or None if they are some that this library would refuse.
        """
        return await copy_groups(self._source, self._target, self._writer.numbers, self._selection.includes)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Copy until this is cancelled."""
        task_status.started()
        async with open_plain_nursery() as nursery:
            nursery.start_soon(self._read)
            while True:
                events = list(await self._pages.receive())
                self._oldest_unwritten = events[0]
                with suppress(trio.WouldBlock):
                    while len(events) < _PAGE_EVENTS * _PART_PAGES:
                        events += self._pages.receive_nowait()
                # The streams of one step are written concurrently.
                runs = (run for _, run in groupby(events, lambda event: stream_of(event.stream)))
                for step in runs if self._keep_order else [events]:
                    changes = self._selection.group(step)
                    await run_concurrently(self._writer.assign_numbers, changes)
                    # Links last, because they need the numbers of the other events.
                    await run_concurrently(self._writer.write, [one for one in changes if not one.has_links])
                    await run_concurrently(self._writer.write, [one for one in changes if one.has_links])
                self._last = events[-1]
                self._position = self._last.position
                if trio.current_time() >= self._saved_at + _CHECKPOINT_INTERVAL:
                    await self._save_checkpoint(self._last)
                if not self._pages.statistics().current_buffer_used:
                    self._oldest_unwritten = None
                self._progressed.unpark_all()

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

    async def _save_checkpoint(self, last: LogEvent) -> None:
        self._saved_at = trio.current_time()
        where = {"position": str(last.position), "id": str(last.id), "selection": str(self._selection)}
        await retry(self._target.append, PROGRESS, NewEvent.json("CopyProgress", where), expected=ANY)


async def _load_checkpoint(source: Connection, target: Connection, selection: Selection) -> Position | None:
    """Return where the last copy of this selection was. Raises `CopyStopped` if that had another source."""
    for saved in await read_events(target.read_stream, PROGRESS, backwards=True, missing_ok=True, require_master=True):
        checkpoint = saved.json()
        if checkpoint["selection"] == str(selection):
            position = Position.parse(checkpoint["position"])
            for event in await read_events(source.read_all, start=position, count=1):
                if event.position == position and str(event.id) != checkpoint["id"]:
                    msg = f"the target was filled from another server; to start again, delete its stream {PROGRESS!r}"
                    raise CopyStopped(msg, PROGRESS)
            return position
    await retry(target.set_metadata, PROGRESS, StreamMetadata(max_count=_MAX_CHECKPOINTS))
    return None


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
    writer = Writer(source, target, await find_numbers(source, target), selection, on_too_large)
    copier = Copier(writer, await _load_checkpoint(source, target, selection), keep_order=keep_order)
    async with open_plain_nursery() as nursery:
        await nursery.start(copier.run)
        yield copier
        nursery.cancel_scope.cancel()
