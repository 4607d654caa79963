"""Events whose transaction keeps failing for a reason that should pass, such as a timeout."""

import logging
from typing import Any

from trio_extreme.model.events import Event
from trio_extreme.net.reminders import Reminder

logger = logging.getLogger("trio_extreme.listeners")

_SPLIT_AFTER = 2
"""After this many attempts a batch is handled one event at a time: it may be too much for one timeout."""

_REPORT_AFTER = 5


class TransientFailures:
    """Counts the attempts at one event that ended with `DatabaseUnavailable`, and reports if they do not stop."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._checkpoint: Any = None
        self._attempts = 0
        self._reminder: Reminder | None = None
        # The first and the last checkpoint of a batch that is to be split.
        self._split: tuple[Any, Any] | None = None

    def note(self, given: Event | list[Event], error: Exception) -> None:
        """Count a failed attempt at an event or a batch."""
        first, last = (given[0], given[-1]) if isinstance(given, list) else (given, given)
        if first.checkpoint != self._checkpoint:
            self._checkpoint = first.checkpoint
            self._attempts = 0
            self._reminder = None
        self._attempts += 1
        if self._attempts >= _SPLIT_AFTER and first is not last:
            self._split = first.checkpoint, last.checkpoint
        if self._attempts >= _REPORT_AFTER and (self._reminder is None or self._reminder.take()):
            self._reminder = self._reminder or Reminder()
            msg = "listener %r is held up at %r after %d attempts, and keeps trying: %s"
            logger.error(msg, self._name, first, self._attempts, error)

    def is_suspect(self, event: Event) -> bool:
        """Return whether an event is one of a batch that kept failing, and so has to be handled alone."""
        if self._split is not None and not self._split[0] <= event.checkpoint <= self._split[1]:
            self._split = None
        return self._split is not None
