"""Notices that a projection was reset or created again, after which a listener on its stream gets every event again.

A projection's link has `$v` in its metadata: `projection:epoch:version:format`. The epoch is -1 until the first reset.
A projection that is deleted and created again has a new id, and the epoch -1. Two ids in one stream always mean
repeated events, because a server does not let a second projection write to a stream.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import trio

from trio_extreme.engine.background import background_check
from trio_extreme.errors import CheckpointError
from trio_extreme.listeners.sources.source import Source
from trio_extreme.model.events import LINK_TYPE, Event
from trio_extreme.model.values import ALL

logger = logging.getLogger("trio_extreme.listeners")

_EPOCH = re.compile(rb'"\$v"\s*:\s*"(-?[0-9]{1,19}):(-?[0-9]{1,19}):')
_NEVER_RESET = -1

_OF_STANDARD_PROJECTIONS = ("$ce-", "$et-", "$bc-", "$category-", "$streams")
"""These projections cannot be deleted, so a link with the first epoch needs no comparison."""

_READ_TIME = 5.0
"""Seconds for reading the link at the checkpoint. The events wait meanwhile."""

_REMEDY = "Unless its handler is idempotent, its read model applies them twice: call rebuild()"


class _Origin(NamedTuple):
    """The projection that has written a link, and its epoch at that time."""

    projection: int
    epoch: int


class ResetWatch:
    """Compares the origins of the links that one listener receives. `on_reset` gets the error for its status."""

    def __init__(self, source: Source, who: str, on_reset: Callable[[Exception], None]) -> None:
        #: False once the source is known not to be a projection's stream.
        self.is_needed = source.stream != ALL
        self._source = source
        self._who = who
        self._on_reset = on_reset
        # The number and the origin of the furthest link.
        self._number = -1
        self._origin: _Origin | None = None
        # The event number up to which changes were reported.
        self._reported = -1

    def has_reported(self, number: int) -> bool:
        """Return whether a report covers the gap before an event. A reset hides links, and then writes them again."""
        return number <= self._reported

    async def check(self, events: Sequence[Any], after: Any) -> None:
        """Look at the events that follow a checkpoint, before they are handled."""
        number = events[-1].checkpoint
        origin = _origin_of(events[-1])
        if origin is None:
            self.is_needed = self._origin is not None
            return
        if number <= self._number:
            return
        known = self._origin
        known_at = self._number
        self._number = number
        self._origin = origin
        if origin.epoch == _NEVER_RESET and self._source.stream.startswith(_OF_STANDARD_PROJECTIONS):
            return
        if after is None or after < 0:
            known = _origin_of(events[0])
        elif known_at < after:
            known = await self._origin_before(events[0], after)
        if known is not None and known != origin:
            change = "reset" if known.projection == origin.projection else "deleted and created again"
            error = CheckpointError(
                f"the projection that writes {self._source.stream!r} was {change}, so {self._who} gets its events "
                f"again. {_REMEDY}"
            )
            self._reported = number
            logger.error("%s", error)
            self._on_reset(error)

    async def _origin_before(self, first: Event, checkpoint: int) -> _Origin | None:
        """Return the origin of the link at a checkpoint, or else that of the next link."""
        source = self._source
        origin = _origin_of(first)
        is_suspect = origin is None or origin.epoch != _NEVER_RESET
        change = "reset"
        is_checked = False
        with trio.move_on_after(_READ_TIME), background_check("a projection's epoch"):
            if (link := await source.read_record(source.stream, checkpoint)) is not None:
                return _origin_of(link)
            # The deletion of a projection's stream leaves a truncation, unlike the expiry of a link.
            if not is_suspect and await source.first_untruncated(source.stream) > checkpoint:
                is_suspect = True
                change = "deleted and created again"
            is_checked = True
        if is_suspect:
            self._reported = first.checkpoint
            gap = f". If not, it skips the hidden links {checkpoint + 1} to {first.checkpoint - 1}"
            remedy = _REMEDY + gap if first.checkpoint > checkpoint + 1 else _REMEDY
            logger.warning(
                "the projection that writes %r may have been %s since %s stored its checkpoint, because link %d "
                "cannot be read and the next one follows a %s. If so, it gets its events again. %s",
                *(source.stream, change, self._who, checkpoint, "reset" if change == "reset" else "deletion", remedy),
            )
        elif not is_checked:
            logger.warning(
                "%s could not check whether the projection that writes %r was deleted and created again, because link "
                "%d or the stream's metadata cannot be read. If so, it gets its events again. %s",
                *(self._who, source.stream, checkpoint, _REMEDY),
            )
        return origin


def _origin_of(event: Event) -> _Origin | None:
    link = event.link or event
    match = _EPOCH.search(link.metadata) if link.type == LINK_TYPE else None
    return None if match is None else _Origin(int(match[1]), int(match[2]))
