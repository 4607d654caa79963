"""Restarts of one subsystem, groups or projections, for both protocols (docs/internals/protocol.md, 5).

The node reloads a subsystem at once. It then answers like a restarting server for `ServerVersion.restarts_for` seconds.
"""

from collections.abc import Callable

import trio


class Restarts:
    """Runs one restart at a time."""

    def __init__(self, reload: Callable[[], None], seconds: float) -> None:
        self._reload = reload
        self._seconds = seconds
        self._end: float | None = None

    @property
    def is_running(self) -> bool:
        return self._end is not None and trio.current_time() < self._end

    def begin(self) -> bool:
        """Restart the subsystem, or return False during another restart."""
        if self.is_running:
            return False
        self._end = trio.current_time() + self._seconds
        self._reload()
        return True
