"""Estimates how long the queued events of each key will take. Each method has a constant cost."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Hashable
from statistics import median_high

MAX_SECONDS = 5.0
"""The longest backlog of a key that other keys may pass. A pause has to wait for that backlog."""

_RECENT_CALLS = 99
_CALLS_PER_MEDIAN = 25
"""The median is computed again after this many calls, or sooner while few calls are known."""

_WEIGHT = 0.25
"""The weight of a key's latest call in its call time."""

_OVERDUE_FACTOR = 10
"""While a key's first call outlasts the median, its later calls are assumed to take this many times as long."""

_MAX_KEYS = 10_000
"""The most keys whose call time is remembered."""


class Backlogs:
    """The call times of one listener's keys, and the keys whose backlog is too long."""

    def __init__(self) -> None:
        #: The median of the recent calls of all keys, or None before the first call has returned.
        self.median: float | None = None
        #: The keys whose backlog was too long when it last changed.
        self.too_long: set[Hashable] = set()
        self._recent: deque[float] = deque(maxlen=_RECENT_CALLS)
        self._calls_until_median = 0
        # The key that was called last is at the end.
        self._call_times: OrderedDict[Hashable, float] = OrderedDict()

    def note_call(self, seconds: float) -> None:
        """Note the duration of a call for any key."""
        self._recent.append(seconds)
        self._calls_until_median -= 1
        if self._calls_until_median <= 0:
            self.median = median_high(self._recent)
            self._calls_until_median = min(len(self._recent), _CALLS_PER_MEDIAN)

    def note_call_of(self, key: Hashable, seconds: float) -> None:
        """Note the duration of a call as that of its key."""
        previous = self._call_times.pop(key, seconds)
        self._call_times[key] = previous + _WEIGHT * (seconds - previous)
        if len(self._call_times) > _MAX_KEYS:
            self._call_times.popitem(last=False)

    def note_length(self, key: Hashable, events: int, running: float) -> None:
        """Note that a key has this many unfinished events, and that the call for the first has run for this long."""
        if self.is_too_long(key, events, running):
            self.too_long.add(key)
        else:
            self.too_long.discard(key)

    def is_too_long(self, key: Hashable, events: int, running: float) -> bool:
        if key in self._call_times:
            return events * self._call_times[key] > MAX_SECONDS
        if self.median is None or running <= self.median:
            return events * (self.median or 0.0) > MAX_SECONDS
        # The key's first call is overdue, so its later calls are assumed to be slow too. Otherwise the other keys would
        # run ahead of its whole backlog before that call returns.
        return running + (events - 1) * _OVERDUE_FACTOR * running > MAX_SECONDS
