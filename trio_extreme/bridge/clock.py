"""The clock of the asyncio and blocking APIs. It keeps running while a test has frozen the date.

Otherwise their timeouts and retries would stop.
"""

import sys
import time
from functools import partial

import trio

# freezegun replaces `time.monotonic` and `time.perf_counter` in all modules, but not inside a `partial`.
if sys.platform == "win32":
    now = partial(time.perf_counter)
else:
    now = partial(time.clock_gettime, time.CLOCK_MONOTONIC)


class RealClock(trio.abc.Clock):
    """`now` as a clock for Trio."""

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return now()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - now()
