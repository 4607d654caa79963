"""When to log a wait that has no deadline: after 1, 2, 4, 8 … minutes, and at least once an hour."""

import trio

FIRST_REMINDER = 60.0
"""Seconds after which a wait is logged for the first time."""

_LONGEST_INTERVAL = 3600.0


class Reminder:
    """The schedule of one wait, which began `waited` seconds ago. It has no task: ask it, or sleep until `due`."""

    def __init__(self, waited: float = 0.0) -> None:
        self._since = trio.current_time() - waited
        #: The time of the next reminder, on Trio's clock.
        self.due = self._since + FIRST_REMINDER

    @property
    def waited(self) -> float:
        """The seconds since the wait began."""
        return trio.current_time() - self._since

    def take(self) -> bool:
        """Return whether a reminder is due, and if so, schedule the next one."""
        now = trio.current_time()
        # A sum of many sleeps can miss the time by a rounding error.
        if now < self.due - 1e-6:
            return False
        self.due = now + min(self.waited, _LONGEST_INTERVAL)
        return True
