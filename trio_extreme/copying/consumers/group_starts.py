"""Finds where persistent subscriptions (groups) start if they have no checkpoint yet.

A group that began at the end of its stream stores no event number or position until its first checkpoint. But the
server writes a list of all groups at each change, so the log shows which events came after the group's creation.
`placing.py` and `check.py` ask here.

Writers are stopped during the final cut-over. So the log is read at most once for all groups, from its end back to the
oldest creation.
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple

import trio

from trio_extreme.copying.calls import run_concurrently
from trio_extreme.copying.groups import Group, read_entries
from trio_extreme.copying.reading.servers import Source
from trio_extreme.model.events import LogEvent
from trio_extreme.model.values import ALL, Position
from trio_extreme.operations.group_settings import CONFIGURATION


class Start(NamedTuple):
    """The first event after the oldest list that has a group."""

    at: int | Position
    #: False if that list may be later than the group's creation, because earlier lists are scavenged.
    is_creation: bool = False


class GroupStarts:
    """The starts of one side's groups. The search also locates the originals of `copies`, events of the other side."""

    def __init__(self, side: Source, groups: Iterable[Group], copies: Collection[LogEvent] = ()) -> None:
        self._side = side
        self._groups = [group for group in groups if group.stored_start is None and group.settings is not None]
        self._originals: dict[tuple[str, bytes], Position | None] = {(one.stream, one.id_bytes): None for one in copies}
        self._starts: dict[tuple[str, str], Start] | None = None
        self._searching = trio.Lock()

    async def find(self, group: Group) -> int | Position:
        """Return the number or position of the first event that a group may still have to deliver."""
        if group.stored_start is not None:
            return group.stored_start
        return (await self.find_creation(group)).at

    async def find_creation(self, group: Group) -> Start:
        """Return the start of a group that has stored none."""
        async with self._searching:
            if self._starts is None:
                self._starts = await self._search()
        return self._starts[group.stream, group.name]

    def is_after(self, copy: LogEvent, creation: Position) -> bool:
        """Return whether the search has seen the original of one of the `copies` after a group's creation."""
        position = self._originals[copy.stream, copy.id_bytes]
        return position is not None and position > creation

    async def _search(self) -> dict[tuple[str, str], Start]:
        # For each stream with events, the lowest number after the point that the search has reached.
        lowest = await self._find_ends()
        starts = {
            (group.stream, group.name): Start(Position(0, 0) if group.stream == ALL else lowest.get(group.stream, 0))
            for group in self._groups
        }
        remaining = {key for key in starts if key[0] == ALL or key[0] in lowest}
        if not remaining:
            return starts
        later_list: int | None = None
        async for page in self._side.log(backwards=True):
            for event in page:
                stream = event.stream
                if self._originals and (stream, event.id_bytes) in self._originals:
                    self._originals[stream, event.id_bytes] = event.position
                if stream in lowest:
                    lowest[stream] = min(lowest[stream], event.number)
                if stream != CONFIGURATION:
                    continue
                listed = {(entry["stream"], entry["group"]) for entry in read_entries(event)}
                for key in remaining - listed:
                    starts[key] = Start(starts[key].at, is_creation=later_list == event.number + 1)
                remaining &= listed
                for key in remaining:
                    starts[key] = Start(lowest.get(key[0], event.position), is_creation=event.number == 0)
                if not remaining or event.number == 0:
                    return starts
                later_list = event.number
        return starts

    async def _find_ends(self) -> dict[str, int]:
        """Return the next event number of each stream that has a group and events."""
        ends = {}

        async def find_end(stream: str) -> None:
            if (last := await self._side.last_number(stream)) is not None:
                ends[stream] = last + 1

        await run_concurrently(find_end, {group.stream for group in self._groups} - {ALL})
        return ends
