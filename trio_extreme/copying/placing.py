"""Places the source's groups on the target, so that they continue where they are."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeAlias

from trio_extreme.copying.calls import retry, run_concurrently
from trio_extreme.copying.groups import Group, find_start, read_groups
from trio_extreme.copying.pair import Pair
from trio_extreme.copying.parked import copy_parked
from trio_extreme.copying.positions import Positions
from trio_extreme.copying.selection import Selection
from trio_extreme.errors import CheckpointError, WrongExpectedVersion
from trio_extreme.model.groups import PersistentSettings
from trio_extreme.model.values import ANY

UncopiedGroup: TypeAlias = tuple[str, str, PersistentSettings | None]
"""The stream and name of a group, and its settings unless they are some that this library would refuse."""


async def translate_start(pair: Pair, group: Group) -> int:
    """Return where a group of the source has to start on the target. Raises `CheckpointError`."""
    positions = Positions(pair)
    start = await find_start(pair.source, group)
    return await positions.in_stream(group.stream, start - 1, may_repeat=True) + 1


@dataclass
class Placing:
    """One pass over the groups."""

    pair: Pair
    selection: Selection
    notice: Callable[[str], object]

    async def place(self, groups: Sequence[Group]) -> list[UncopiedGroup]:
        """Create or update these groups of the source. Return those that cannot be placed."""
        existing = await read_groups(self.pair.target)
        placed = set()

        async def place_one(group: Group) -> None:
            try:
                if await self._can_place(group):
                    await self._place(group, existing.get((group.stream, group.name)))
                    placed.add((group.stream, group.name))
            except CheckpointError as error:
                self.notice(f"{group} and its parked events are not placed: {error}")

        await run_concurrently(place_one, groups)
        return [(one.stream, one.name, one.settings) for one in groups if (one.stream, one.name) not in placed]

    async def _can_place(self, group: Group) -> bool:
        positions = Positions(self.pair)
        if group.settings is None:
            return False
        if not await positions.is_projected(group.stream):
            return self.selection.includes(group.stream)
        if await self.pair.source.last_number(group.stream) is not None:
            await positions.wait_for_stream(group.stream)
        return await self.pair.target.last_number(group.stream) is not None

    async def _place(self, group: Group, existing: Group | None) -> None:
        assert group.settings is not None
        conn = self.pair.target.conn
        if group.stored_start is None and existing is not None and existing.stored_start is not None:
            # The group has not moved on the source, so the search in its log would find the same again.
            start = existing.stored_start
        else:
            start = await translate_start(self.pair, group)
        checkpoint = existing.checkpoint if existing else None
        is_ahead = checkpoint is not None and checkpoint > start
        is_behind = checkpoint is not None and checkpoint < start
        settings = group.settings.replace(start_from=start)
        is_there = existing is not None and (is_ahead or existing.stored_start == start)
        if not (is_there and existing is not None and existing.has_settings_of(group)):
            await retry(conn.ensure_persistent, group.stream, group.name, settings, update=True)
        if is_behind:
            # A checkpoint beats `start_from`. Deleting the whole group would delete its parked events too.
            with suppress(WrongExpectedVersion):
                await retry(conn.delete_stream, group.own_stream("checkpoint"), expected=ANY)
            await retry(conn.ensure_persistent, group.stream, group.name, settings, update=True)
        if not (is_ahead or self.selection.includes(group.own_stream("parked"))):
            await copy_parked(self.pair, group.own_stream("parked"))
