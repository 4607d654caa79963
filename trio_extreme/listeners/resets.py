"""Notices the reset of a projection, after which a listener on its stream gets every event again.

A projection's link has `$v` in its metadata: `projection:epoch:version:format`. The epoch is -1 until the first reset.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Sequence
from typing import Any

import trio

from trio_extreme.engine.background import background_check
from trio_extreme.errors import CheckpointError
from trio_extreme.listeners.source import Source
from trio_extreme.model.events import LINK_TYPE, Event
from trio_extreme.model.values import ALL

logger = logging.getLogger("trio_extreme.listeners")

_EPOCH = re.compile(rb'"\$v"\s*:\s*"-?[0-9]{1,19}:(-?[0-9]{1,19}):')
_NEVER_RESET = -1

_READ_TIME = 5.0
"""Seconds for reading the link at the checkpoint. The events wait meanwhile."""

_REMEDY = "Unless its handler is idempotent, its read model applies them twice: call rebuild()"


class ResetWatch:
    """Compares the epochs of the links that one listener receives. `on_reset` gets the error for its status."""

    def __init__(self, source: Source, who: str, on_reset: Callable[[Exception], None]) -> None:
        #: False once the source is known not to be a projection's stream.
        self.is_needed = source.stream != ALL
        self._source = source
        self._who = who
        self._on_reset = on_reset
        # The number and the epoch of the furthest link.
        self._number = -1
        self._epoch: int | None = None

    async def check(self, events: Sequence[Any], after: Any) -> None:
        """Look at the events that follow a checkpoint, before they are handled."""
        number = events[-1].checkpoint
        epoch = _epoch_of(events[-1])
        if epoch is None:
            self.is_needed = self._epoch is not None
            return
        if number <= self._number:
            return
        known = self._epoch
        known_at = self._number
        self._number = number
        self._epoch = epoch
        if epoch == _NEVER_RESET:
            return
        if after is None or after < 0:
            known = _epoch_of(events[0])
        elif known_at < after:
            known = await self._epoch_before(events[0], after)
        if known not in (None, epoch):
            error = CheckpointError(
                f"the projection that writes {self._source.stream!r} was reset, so {self._who} gets its events again. "
                + _REMEDY
            )
            logger.error("%s", error)
            self._on_reset(error)

    async def _epoch_before(self, first: Event, checkpoint: int) -> int | None:
        """Return the epoch of the link at a checkpoint, or else that of the next one."""
        source = self._source
        epoch = _epoch_of(first)
        with trio.move_on_after(_READ_TIME), background_check("a projection's epoch"):
            if (link := await source.read_record(source.stream, checkpoint)) is not None:
                return _epoch_of(link)
        if epoch != _NEVER_RESET:
            logger.warning(
                "the projection that writes %r may have been reset since %s stored its checkpoint, because link %d "
                "cannot be read and the next one follows a reset. If so, it gets its events again. %s",
                *(source.stream, self._who, checkpoint, _REMEDY),
            )
        return epoch


def _epoch_of(event: Event) -> int | None:
    link = event.link or event
    match = _EPOCH.search(link.metadata) if link.type == LINK_TYPE else None
    return None if match is None else int(match[1])
