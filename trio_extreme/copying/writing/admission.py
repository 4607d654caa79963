"""Rejects a copy that would damage the target, before it writes any event. `copier.py` calls it at each start.

A copy is rejected if both addresses lead to one server, or if the target was filled from another source, with another
selection of streams or with other options, or if it would break an outbox. Otherwise it is noted in the progress
record on the target (`state/record.py`).
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from trio_extreme.client.connection import Connection
from trio_extreme.copying.calls import run_concurrently
from trio_extreme.copying.consumers.outboxes import OutboxCheck
from trio_extreme.copying.numbers import GAPS
from trio_extreme.copying.projections.inputs import warn_of_lost_input
from trio_extreme.copying.reading.backup import Backup
from trio_extreme.copying.reading.servers import Source
from trio_extreme.copying.selection import Selection, parse_metadata
from trio_extreme.copying.state.pair import Pair, find_pair, is_same_server
from trio_extreme.copying.state.record import PROGRESS, Entry, SourceEvent
from trio_extreme.copying.state.stream_lists import EXPIRING, RENUMBERED, add_to_list
from trio_extreme.copying.writing.conflicts import MERGE, Conflicts
from trio_extreme.copying.writing.other_writes import OtherWrites
from trio_extreme.copying.writing.placeholders import count_placeholders
from trio_extreme.errors import CopyStopped
from trio_extreme.model.metadata import is_metastream, stream_of

SAME_SERVER = "source and target are the same server"

_BY_STREAM = "Filter.by_stream("

_MOST_PLACEHOLDERS = 10**11
"""The limit for one stream of a backup. That many would take weeks to write, and terabytes."""


@dataclass(kw_only=True)
class Admission:
    """The options of a copy that wants to start."""

    selection: Selection
    keep_order: bool
    renumber: bool
    emitted: bool
    merge: bool
    notice: Callable[[str], object]

    async def admit(self, source: Connection | Source, target: Connection) -> tuple[Pair, Entry]:
        """Return both sides and the stored entry of this copy. Raises `CopyStopped`."""
        if isinstance(source, Backup) and not self.renumber:
            await self._refuse_endless_placeholders(source)
        while True:
            pair = await find_pair(source, target)
            if await is_same_server(pair.source, pair.target):
                raise CopyStopped(f"{SAME_SERVER}; check their addresses", PROGRESS)
            version = pair.record.version
            try:
                entry = await self._examine(pair)
            except CopyStopped:
                if (await pair.record.load()).version == version or pair.entries:  # noqa: ASYNC120 - a cancellation makes the error moot
                    raise
                # The events that looked foreign are from another run of this copy, which has just begun.
                continue
            if await pair.record.add(entry):
                break
        pair.entries = [entry, *(other for other in pair.entries if other.id != entry.id)]
        # An empty server has no event by which to recognise it.
        if entry.first is None and await is_same_server(pair.source, pair.target):
            raise CopyStopped(f"{SAME_SERVER}; check their addresses", PROGRESS)
        return pair, entry

    def watch_writes(self, pair: Pair, entry: Entry | None) -> OtherWrites | None:
        """Return the search for events of programs on the target, or None if the target may have some."""
        return OtherWrites(pair.source, pair, entry) if isinstance(pair.source, Backup) and not self.merge else None

    async def _refuse_endless_placeholders(self, backup: Backup) -> None:
        """Raise `CopyStopped` for an event number that only an edited or damaged backup can have."""
        for stream in filter(self.selection.includes_events, backup.streams("", f"number > {_MOST_PLACEHOLDERS}")):
            # Placeholders fill only the gaps before the first readable event. Later gaps are closed by renumbering.
            first = await backup.first_event(stream)
            number = backup.end_before_tombstone(stream) if first is None else first.number
            if number > _MOST_PLACEHOLDERS:
                msg = (
                    f"stream {stream!r} of the backup needs placeholders up to event number {number:,}, and the limit "
                    f"is {_MOST_PLACEHOLDERS:,}; correct that number, or use --renumber. Nothing was written"
                )
                raise CopyStopped(msg, stream)

    async def _examine(self, pair: Pair) -> Entry:
        """Return the entry to store."""
        entry = self._find_entry(pair)
        if entry is None:
            self._refuse_other_copies(pair)
        else:
            self._refuse_other_options(entry)
        is_unlisted = pair.record.is_format_1 or not (pair.record.entries or pair.opposite)
        renumbered, expiring = await _find_unlisted(pair) if is_unlisted else ([], [])
        pair.numbers.has_gaps |= bool(renumbered)
        await Conflicts(pair, self.selection, entry, self.merge).refuse()
        if entry is not None and self.emitted and not entry.emitted:
            entry.emitted = True
            entry.ordered = False
            entry.last = None
        if other_writes := self.watch_writes(pair, entry):
            await other_writes.refuse_at_start()
        for name, streams in ((RENUMBERED, renumbered), (EXPIRING, expiring)):
            await run_concurrently(partial(add_to_list, pair.target, name), streams)
        is_new = entry is None
        entry = entry or self._begin(pair)
        if entry.first is None and (first := await pair.source.event_at(None)):
            entry.first = SourceEvent.of(first)
        entry.selection = str(self.selection)
        entry.renumber = self.renumber
        entry.ordered &= self.keep_order
        if found := await OutboxCheck(pair.source, self.selection, entry).find_problem():
            # A backup cannot be changed, and must always be restorable.
            if not isinstance(pair.source, Backup):
                raise CopyStopped(*found)
            self.notice(found[0])
        await self._warn(pair, entry)
        if is_new:
            await self._announce_placeholders(pair)
        return entry

    def _find_entry(self, pair: Pair) -> Entry | None:
        for entry in pair.entries:
            # Format 1 described some functions by their address in memory.
            is_unnamed = pair.record.is_format_1 and " at 0x" in entry.selection and self.selection.leaves_out
            if entry.selection == str(self.selection) or is_unnamed:
                return entry
        return None

    def _refuse_other_copies(self, pair: Pair) -> None:
        """Raise `CopyStopped` if the target has been filled with another selection, or from another source."""
        ours = str(self.selection)
        for other in pair.entries:
            # Only a filter by stream leaves the other streams as they would be without it.
            differs_in_streams = _without_stream_filter(other.selection) == _without_stream_filter(ours)
            are_both_parts = other.selection.startswith(_BY_STREAM) and ours.startswith(_BY_STREAM)
            if not (differs_in_streams and (self.merge or are_both_parts)):
                remedy = f"use {MERGE} to add other streams" if differs_in_streams else "use the same ones"
                options = f"{other.selection or 'none'}, not {ours or 'none'}"
                msg = f"the target was filled with other options ({options}); {remedy}, or copy to an empty server"
                raise CopyStopped(msg, PROGRESS)
        if pair.record.entries and not (pair.entries or pair.opposite or self.merge):
            backup = ", or from a backup without any of these events" if isinstance(pair.source, Backup) else ""
            msg = f"the target was filled from another server{backup}; to add this source to it, use {MERGE}"
            raise CopyStopped(msg, PROGRESS)

    def _refuse_other_options(self, entry: Entry) -> None:
        if entry.began_in_format_1 or entry.last is None or self.merge:
            return
        if entry.renumber != self.renumber:
            option = f"{'with' if entry.renumber else 'without'} --renumber"
        elif entry.emitted and not self.emitted:
            option = "with --emitted"
        else:
            return
        msg = f"the target was filled with other options ({option}); use the same ones, or {MERGE} to change them"
        raise CopyStopped(msg, PROGRESS)

    def _begin(self, pair: Pair) -> Entry:
        """Return the entry of a new copy."""
        entry = Entry(
            direction="back" if pair.opposite else "forward",
            selection=str(self.selection),
            emitted=self.emitted,
            leaves_out=self.selection.leaves_out,
        )
        if pair.record.is_format_1 and not pair.record.entries:
            entry.began_in_format_1 = True
            entry.emitted = True
            entry.ordered = False
        if pair.entries:
            entry.ordered = False
        return entry

    async def _warn(self, pair: Pair, entry: Entry) -> None:
        """Name the ways in which the target differs. Every run does, because an earlier run's output may be lost."""
        if pair.opposite is None:
            await warn_of_lost_input(pair.source, self.notice, copies_emitted=entry.emitted)
        if self.keep_order and not entry.ordered:
            unordered = ", and --unordered keeps the order only within each stream"
            self.notice(
                "the target's log has another order than the source's: streams that a later run adds come after those "
                f"of the earlier one{'' if isinstance(pair.source, Backup) else unordered}. A read model of several "
                "streams may see an effect before its cause; to avoid that, copy everything at once to an empty server"
            )
        if entry.leaves_out and not self.selection.leaves_out:
            self.notice("an earlier run has left out events that were too large; --check names their streams")

    async def _announce_placeholders(self, pair: Pair) -> None:
        has_count = not (self.renumber or self.selection.leaves_out or pair.opposite)
        if has_count and (count := await count_placeholders(pair.source, self.selection.includes_events)):
            self.notice(
                f"{count:,} hidden placeholder{'s' * (count > 1)} will take the numbers of events that the source "
                "has lost; --renumber avoids placeholders, but changes event numbers"
            )


def _without_stream_filter(selection: str) -> str:
    return selection.rpartition(")")[2].strip() if selection.startswith(_BY_STREAM) else selection


async def _find_unlisted(pair: Pair) -> tuple[list[str], list[str]]:
    """Return the renumbered and the expiring streams of a target that has no lists, as format 1 left it."""
    renumbered = set()
    expiring = set()
    async for page in pair.target.log():
        for event in page:
            stream = event.stream
            if stream.startswith(GAPS):
                renumbered.add(stream.removeprefix(GAPS))
            elif is_metastream(stream) and not stream.startswith("$$$") and parse_metadata(event).max_age is not None:
                expiring.add(stream_of(stream))
    return sorted(renumbered), sorted(expiring)
