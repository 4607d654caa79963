"""Estimates how long the queued events of each key will take. No cost grows with the length of a backlog."""

from collections import OrderedDict, deque
from collections.abc import Hashable, Mapping
from statistics import median_high

MAX_SECONDS = 5.0
"""The longest backlog of a key that other keys may pass. A pause has to wait for that backlog."""

_SHARE_OF_GRACE = 0.5
"""A shutdown waits for that backlog too. The rest of its time is a reserve, because the backlog is an estimate."""

_RECENT_CALLS = 99
_CALLS_PER_MEDIAN = 25
"""The median is computed again after this many calls, or sooner while few calls are known."""

_WEIGHT = 0.25
"""The weight of a key's latest call in its call time."""

_OVERDUE_FACTOR = 10
"""While a key's first call outlasts the median, its later calls are assumed to take this many times as long."""

_MAX_KEYS = 10_000
"""The most keys, and the most event types, whose call time is remembered."""


class KeyBacklogs:
    """The call times of one listener's keys, and the keys whose backlog is too long.

    `window` is the number of events that may always be overtaken. `grace` is the time for a shutdown, in seconds.
    """

    def __init__(self, window: int, grace: float) -> None:
        self._window = window
        self._max_seconds = min(MAX_SECONDS, _SHARE_OF_GRACE * grace)
        #: The median of the recent calls of all keys, or None before the first call has returned.
        self.median: float | None = None
        #: The keys whose backlog was too long when it last changed.
        self.too_long: set[Hashable] = set()
        self._recent: deque[float] = deque(maxlen=_RECENT_CALLS)
        self._calls_until_median = 0
        # The key that was called last is at the end.
        self._call_times: OrderedDict[Hashable, float] = OrderedDict()
        self._type_times: OrderedDict[Hashable, float] = OrderedDict()

    def note_call(self, seconds: float) -> None:
        """Note the duration of a call for any key."""
        self._recent.append(seconds)
        self._calls_until_median -= 1
        if self._calls_until_median <= 0:
            self.median = median_high(self._recent)
            self._calls_until_median = min(len(self._recent), _CALLS_PER_MEDIAN)

    def note_call_of(self, key: Hashable, event_type: str, seconds: float) -> None:
        """Note the duration of a call as that of its key, and of its event's type."""
        for times, name in ((self._call_times, key), (self._type_times, event_type)):
            previous = times.pop(name, seconds)
            times[name] = previous + _WEIGHT * (seconds - previous)
            if len(times) > _MAX_KEYS:
                times.popitem(last=False)

    def note_length(self, key: Hashable, events: int, types: Mapping[str, int], running: float) -> None:
        """Note a key's unfinished events, their number by type, and how long the call for the first has run."""
        if self.is_too_long(key, events, types, running):
            self.too_long.add(key)
        else:
            self.too_long.discard(key)

    def is_too_long(self, key: Hashable, events: int, types: Mapping[str, int], running: float) -> bool:
        if events > self._window and self._has_costly_types(types):
            return True
        if key in self._call_times:
            return events * self._call_times[key] > self._max_seconds
        if self.median is None or running <= self.median:
            return events * (self.median or 0.0) > self._max_seconds
        # The key's first call is overdue, so its later calls are assumed to be slow too. Otherwise the other keys would
        # run ahead of its whole backlog before that call returns.
        return running + (events - 1) * _OVERDUE_FACTOR * running > self._max_seconds

    def _has_costly_types(self, types: Mapping[str, int]) -> bool:
        """Return whether a backlog may be too long for its types. A key's past calls may have had other types."""
        seconds = 0.0
        unmeasured = 0
        for event_type, events in types.items():
            if event_type in self._type_times:
                seconds += events * self._type_times[event_type]
            else:
                unmeasured += events
        return seconds > self._max_seconds or unmeasured > self._window
