"""Finds the options of a copy with which an outbox would miss or repeat events on the target.

There, an outbox continues after the last event that it has handled, which it finds by its stream and its id. That needs
the outbox's own stream, that event, and the order of the events that the outbox follows.
"""

from dataclasses import dataclass

from trio_extreme.copying.projections.emitted import is_emitted
from trio_extreme.copying.reading.servers import Source
from trio_extreme.copying.selection import Selection, parse_metadata
from trio_extreme.copying.state.record import Entry
from trio_extreme.listeners.outbox.record import BEGINNING, NAMES, OPENED, PREFIX, Record, names_in
from trio_extreme.model.metadata import metastream


@dataclass(frozen=True)
class OutboxCheck:
    """Checks one copy, whose options are in `selection` and `entry`."""

    source: Source
    selection: Selection
    entry: Entry

    async def find_problem(self) -> tuple[str, str] | None:
        """Return a sentence about the first outbox that would break, and its stream."""
        entry, selection = self.entry, self.selection
        for name in names_in([event async for page in self.source.pages(NAMES) for event in page]):
            stream = PREFIX + name
            written = await self.source.read(metastream(stream), None, 1, backwards=True)
            record = Record.parse(parse_metadata(written[0] if written else None), name)
            if record is None or (not selection.passes_filter(record.stream) and _is_plain(record.stream)):
                continue
            if not selection.includes(stream):
                problem = f"the filter leaves out its progress; add {stream!r} to --filter-streams"
            elif not entry.ordered and not _is_plain(record.stream):
                problem = "it needs the order of the log; copy everything at once, without --unordered"
            else:
                problem = await self._check_events(stream, record)
            if problem:
                retire = f"Or let the outbox finish, delete {stream!r}, and give it a new name on the target"
                return f"outbox {name!r} would miss or repeat events on the target: {problem}. {retire}", stream
        return None

    async def _check_events(self, stream: str, record: Record) -> str:
        selection = self.selection
        if (opened := await self.source.first_event(stream)) is not None and not selection.convert(opened, stream):
            return f"--filter-types or --map leaves out its first event; keep the type {OPENED!r}"
        anchor = next((each for each in record.anchors if selection.includes(each.stream)), BEGINNING)
        if anchor == BEGINNING:
            return ""
        last = f"its last event, {anchor.stream}/{anchor.number},"
        event = await self.source.event(anchor.stream, anchor.number)
        if event is None:
            is_renumbered = self.entry.renumber or selection.leaves_out
            return f"{last} is gone, and the numbers change; let it handle another event first" * is_renumbered
        if is_emitted(event) and not self.entry.emitted and _follows(record, event.stream, event.type):
            return f"{last} was emitted by a projection, which would emit it again; pass --emitted"
        if not selection.convert(event, anchor.stream):
            return f"{last} is left out by --filter-types or --map; keep it"
        return ""


def _is_plain(stream: str) -> bool:
    """Return False for the log, and for the streams of links that projections make of it."""
    return not stream.startswith("$")


def _follows(record: Record, stream: str, type: str) -> bool:
    chosen = record.filter
    return chosen is None or chosen.by == "index" or chosen.chooser()(stream if chosen.by == "stream" else type)
