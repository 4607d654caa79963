"""Tells a group's start that release 0.7.0 has set too late from a start that the operator has raised.

`placing.py` asks here if a group without a checkpoint starts later on the target than on the source. Up to 0.7.0, a
copy counted the left-out events at the end of a stream, so the start was beyond the end of the target's stream.

A backup of those releases could also give a late start. Nothing tells that start from a correct one, so it is kept.

The lists of groups in the target's log show when each start was set. That log is read at most once.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

import trio

from trio_extreme.copying.groups import Group, parse_group, read_entries
from trio_extreme.copying.state.pair import Pair
from trio_extreme.model.values import Position
from trio_extreme.operations.group_settings import CONFIGURATION


@dataclass
class _History:
    """The last change of a group's start in the target's log."""

    #: The latest start, or None while the group does not exist.
    start: int | Position | None = None
    #: The next event number of the stream at the last change, or None if a scavenge has made that unknown.
    stream_end: int | None = None


class LateStarts:
    """Examines the starts of the target's groups, which are given by their streams and names."""

    def __init__(self, pair: Pair, groups: Collection[tuple[str, str]]) -> None:
        self._pair = pair
        self._histories = {key: _History() for key in groups}
        self._is_read = False
        self._reading = trio.Lock()

    async def is_mistake(self, existing: Group, original: int | Position, translated: int | Position) -> bool:
        """Return whether a copy has set the start of `existing`, which is later than `translated`.

        `original` is the group's start on the source.
        """
        if not (isinstance(original, int) and original > 0 and any(entry.leaves_out for entry in self._pair.entries)):
            return False
        numbering = await self._pair.numbers.load(existing.stream, original - 1)
        without_final_gap = numbering.locate(original - 1)[0] + 1
        if existing.stored_start != without_final_gap:
            return False
        # An operator can choose the same number, but does so to skip events that the target has by then.
        return (await self._find_history(existing)).stream_end in (None, translated)

    async def _find_history(self, group: Group) -> _History:
        async with self._reading:
            if not self._is_read:
                await self._read_log()
                self._is_read = True
        return self._histories[group.stream, group.name]

    async def _read_log(self) -> None:
        ends = {stream: 0 for stream, _ in self._histories}
        next_list = 0
        async for page in self._pair.target.log():
            for event in page:
                if event.stream in ends:
                    ends[event.stream] = event.number + 1
                if event.stream != CONFIGURATION:
                    continue
                is_next = event.number == next_list
                next_list = event.number + 1
                starts = {(one.stream, one.name): one.stored_start for one in map(parse_group, read_entries(event))}
                for key, history in self._histories.items():
                    if starts.get(key) != history.start:
                        history.start = starts.get(key)
                        history.stream_end = ends[key[0]] if is_next else None
