"""The delays between attempts."""

from collections.abc import Iterator
from itertools import count


def backoff(first: float, longest: float, *, skip: int = 0) -> Iterator[float]:
    """Yield delays that double from `first` up to `longest`, without end. `skip` leaves out that many at the start."""
    for attempt in count(skip):
        # A larger power could overflow.
        yield min(longest, first * 2.0 ** min(attempt, 1000))
