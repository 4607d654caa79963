"""Stops a restore if a program has written to its target.

A translated checkpoint, or a group, continues after the last restored event that it has handled. A program's event that
comes earlier in the log would never be delivered.

Rule 1: the target's log is searched before each checkpoint of the restore, from the previous checkpoint on. So no
checkpoint passes such an event, and a repeated restore fails again. Only `--merge` accepts the event.
Rule 2: a restore that has no event left to write does not search, so it can be repeated after programs have started.
"""

from collections.abc import Sequence

from trio_extreme.copying.projections.emitted import EmittedStreams, is_emitted
from trio_extreme.copying.reading.backup import Backup
from trio_extreme.copying.reading.system_streams import is_programs_own
from trio_extreme.copying.selection import Selection, is_soft_delete, is_tombstone
from trio_extreme.copying.state.pair import Pair
from trio_extreme.copying.state.record import Entry
from trio_extreme.copying.state.stream_lists import name_some
from trio_extreme.copying.writing.metadata import SIGNED
from trio_extreme.copying.writing.placeholders import PLACEHOLDER_TYPE
from trio_extreme.errors import CopyStopped
from trio_extreme.model.events import LogEvent
from trio_extreme.model.metadata import stream_of


class OtherWrites:
    """The search of one run of a restore."""

    def __init__(self, backup: Backup, pair: Pair, entry: Entry | None) -> None:
        self._backup = backup
        self._target = pair.target
        self._entry = entry
        self._emitted = EmittedStreams(pair.target)

    async def refuse_at_start(self) -> None:
        """Like `refuse`, unless an earlier run has restored the whole backup."""
        if self._entry is None or await self._has_events_left(self._entry):
            await self.refuse()

    async def refuse(self) -> None:
        """Raise `CopyStopped` if a program has written to the target since the last checkpoint."""
        async for page in self._target.log(self._entry.target_position if self._entry else None):
            if streams := sorted(await self._find_written(page) | await self._find_deleted(page)):
                raise CopyStopped(
                    f"a program has written to {name_some(streams)} before the restore was complete. Listeners and "
                    "groups that continue at the end of the backup would miss those events: stop your programs, and "
                    "restore to an empty server. If no listener or group needs those events, use --merge",
                    streams[0],
                )

    async def _has_events_left(self, entry: Entry) -> bool:
        return await self._backup.last_in_log() is not None and await self._backup.resume_after(entry.last) is None

    async def _find_written(self, page: Sequence[LogEvent]) -> set[str]:
        """Return the streams with events that are neither from the backup nor from a projection of the target."""
        first: dict[str, LogEvent] = {}
        last: dict[str, LogEvent] = {}
        for event in page:
            if event.type != PLACEHOLDER_TYPE and not is_tombstone(event):
                first.setdefault(event.stream, event)
                last[event.stream] = event
        # An event between two restored ones has taken the number of a third, which the writer reports.
        ends = [*first.values(), *(event for stream, event in last.items() if event is not first[stream])]
        others = [event for event in ends if self._is_of_program(event.stream) and not self._backup.has_original(event)]
        await self._emitted.learn(filter(is_emitted, others), Selection().includes)
        return {event.stream for event in others if not (is_emitted(event) and event.stream in self._emitted)}

    async def _find_deleted(self, page: Sequence[LogEvent]) -> set[str]:
        """Return the streams that exist in the backup, and that a program has deleted."""
        deleted = {stream_of(event.stream) for event in page if _is_deletion(event)}
        return {one for one in deleted if self._is_of_program(one) and await self._backup.last_number(one) is not None}

    def _is_of_program(self, stream: str) -> bool:
        # A later server or a plugin may write streams whose names this library does not know.
        return not stream.startswith("$") or (is_programs_own(stream) and self._backup.end_of(stream) is not None)


def _is_deletion(event: LogEvent) -> bool:
    """Return whether an event is a hard delete, or a soft delete that no copy has written."""
    if event.stream == stream_of(event.stream):
        return is_tombstone(event)
    return not event.metadata.startswith(SIGNED) and is_soft_delete(event)
