"""The extra statistics of a group: how long each consumer holds its events."""

from collections import deque
from collections.abc import Callable

_WINDOW = 1000
"""The number of recent events that count."""
_SHARES = {
    "Median": 0.5,
    "Fastest": 0.0,
    **{f"Quintile {number + 1}": number / 5 for number in range(5)},
    **{f"{percent}%": percent / 100 for percent in (90, 95, 99, 99.5, 99.9)},
    "Highest": 1.0,
}
"""The servers' name for each figure, and the share of events that were faster."""


class Timings:
    """The times from the delivery of events until the consumer is done with them. `clock` returns seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._began: dict[bytes, float] = {}
        self._milliseconds: deque[int] = deque(maxlen=_WINDOW)

    def begin(self, event_id: bytes) -> None:
        self._began[event_id] = self._clock()

    def end(self, event_id: bytes) -> None:
        self._milliseconds.append(round((self._clock() - self._began.pop(event_id)) * 1000))

    def summarize(self) -> dict[str, int]:
        """Return the mean and percentiles in milliseconds, or nothing before the first event is done."""
        times = sorted(self._milliseconds)
        if not times:
            return {}
        figures = {name: times[min(int(share * len(times)), len(times) - 1)] for name, share in _SHARES.items()}
        return {"Mean": sum(times) // len(times), **figures}
