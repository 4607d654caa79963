"""The same seed gives the same run: Trio's order of tasks, its clock, and every random choice come from the seed.

Rule 1: no threads, no sockets, no wall clock, and no loop over anything ordered by an address or a hash.
Rule 2: each kind of choice has a random source of its own, so that a change in one place does not change the others.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from random import Random

import trio
from trio.testing import MockClock

# Private to Trio. test_determinism.py fails if they vanish.
_SCHEDULER = trio._core._run


def random_source(seed: int, name: str, *, of: str = "") -> Random:
    """Return the random source for one kind of choice. A text seeds `Random` the same way in every process."""
    return Random(f"{seed}: {of}: {name}" if of else f"{seed}: {name}")


def run_deterministically(seed: int, clock: MockClock, main: Callable[[], Awaitable[None]]) -> None:
    """Run like `trio.run`, with a clock that jumps to the next deadline and an order of tasks drawn from the seed."""
    clock.autojump_threshold = 0
    with scheduled_by(seed):
        trio.run(main, clock=clock)


@contextmanager
def scheduled_by(seed: int) -> Iterator[None]:
    """Make Trio's order of ready tasks depend on the seed."""
    before = _SCHEDULER._r.getstate(), _SCHEDULER._ALLOW_DETERMINISTIC_SCHEDULING
    _SCHEDULER._r.seed(seed)
    _SCHEDULER._ALLOW_DETERMINISTIC_SCHEDULING = True
    try:
        yield
    finally:
        _SCHEDULER._r.setstate(before[0])
        _SCHEDULER._ALLOW_DETERMINISTIC_SCHEDULING = before[1]


class Livelock(trio.abc.Instrument):
    """Cancels a scope if tasks keep running while no time passes, which no timeout would notice."""

    LIMIT = 20_000

    def __init__(self, scope: trio.CancelScope) -> None:
        self._scope = scope
        self._now = -1.0
        self._turns = 0
        self.found = False

    def before_io_wait(self, timeout: float) -> None:
        """Count the scheduler's turns at one moment. The clock continues when the scheduler waits."""
        now = trio.current_time() if timeout == 0 else -1.0
        self._turns = self._turns + 1 if now == self._now else 0
        self._now = now
        if self._turns > self.LIMIT:
            self.found = True
            self._scope.cancel()


class Stalls:
    """Blocks the whole program, and remembers when."""

    def __init__(self, clock: MockClock) -> None:
        self._clock = clock
        self._stalls: list[tuple[float, float]] = []

    def stall(self, seconds: float) -> None:
        """Advance the clock without running any task."""
        self._stalls.append((trio.current_time(), seconds))
        self._clock.jump(seconds)

    def between(self, began: float, ended: float) -> float:
        """Return for how many seconds the program was blocked between two moments."""
        return sum(seconds for at, seconds in self._stalls if began <= at + seconds and at <= ended)
