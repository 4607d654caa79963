"""Warnings about a command that was taken for a duplicate, but may be another command of the same cause.

Nothing that is stored shows which of the two it is.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import trio

from trio_extreme.model.events import RecordedEvent
from trio_extreme.model.warning_codes import with_code

logger = logging.getLogger("trio_extreme.commands")

_INTERVAL = 3600.0
"""Seconds between two warnings about streams without events, for one type of cause."""


class RepeatWarnings:
    """The warnings of one `Aggregates`. Each is limited by the type of the cause."""

    def __init__(self) -> None:
        self._unnamed: set[str] = set()
        self._quiet_until: dict[str, float] = {}

    def warn(self, cause: RecordedEvent, streams: str, lacking: Sequence[str], *, is_named: bool) -> None:
        """Log a duplicate if it is suspect.

        `lacking` has the streams without any of its events. `is_named` is True if it has a purpose or an id.
        """
        if lacking:
            self._warn_of_lacking(cause, streams, lacking)
        elif not is_named and cause.type not in self._unnamed:
            self._unnamed.add(cause.type)
            logger.warning(
                "stream %s already has events that were caused by event %d of stream %r, so the command was not run. "
                "This is expected if the event was redelivered. If two different commands for one stream have this "
                "cause, give the second a purpose= (further causes of type %r are not logged)",
                streams,
                cause.number,
                cause.stream,
                cause.type,
                extra=with_code("duplicate-cause"),
            )

    def _warn_of_lacking(self, cause: RecordedEvent, streams: str, lacking: Sequence[str]) -> None:
        now = trio.current_time()
        if now >= self._quiet_until.get(cause.type, now):
            self._quiet_until[cause.type] = now + _INTERVAL
            logger.warning(
                "the command for streams %s, caused by event %d of stream %r, was taken for a duplicate and not run, "
                "although stream %s has none of its events. This is harmless if the command only checks that stream. "
                "If one cause has a command for each of several recipients, put the recipient into purpose=, or into "
                "id= if you pass one (causes of type %r are logged at most once an hour)",
                streams,
                cause.number,
                cause.stream,
                " and ".join(map(repr, lacking)),
                cause.type,
            )
