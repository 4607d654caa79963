"""Reports that the server refuses a listener's requests for its lag. `LagCounter` calls it.

A standby or a paused listener makes no other request, so it would look healthy until it has to handle events. The
listener keeps running, because the permission may be granted before then.
"""

import logging
from collections.abc import Callable

from trio_extreme.net.reminders import Reminder

logger = logging.getLogger("trio_extreme.listeners")


class Denials:
    """The refusals that one listener gets. `on_denial` receives each error for the status."""

    def __init__(self, who: str, on_denial: Callable[[Exception], None]) -> None:
        #: The finding, for the status. Any thread may read it.
        self.problem: str | None = None
        self._who = who
        self._on_denial = on_denial
        self._reminder: Reminder | None = None

    def note(self, error: Exception) -> None:
        """Record a refusal. The first one is logged, and later ones with decreasing frequency."""
        self.problem = "has a replica that may not read its events"
        self._on_denial(error)
        if self._reminder is None:
            self._reminder = Reminder()
        elif not self._reminder.take():
            return
        logger.warning(
            "%s may not read its events, so it will fail when it takes over, resumes or reconnects. Correct its "
            "credentials or its user's permissions: %s",
            *(self._who, error),
        )

    def forget(self) -> None:
        """Withdraw the finding, because the listener has stopped asking. The next refusal is not logged as new."""
        self.problem = None

    def end(self) -> None:
        """Note that the server has accepted a request, or that a new run begins."""
        self.problem = None
        self._reminder = None
