"""What one replica reports about the whole index. It comes from the table, so a standby knows it too."""

import logging
from math import inf
from shlex import quote

import trio

from trio_extreme.checkpoints.sql.deadlines import DeadlineTable, Queue, State
from trio_extreme.errors import InvalidArgument
from trio_extreme.listeners.failures.tracebacks import format_traceback
from trio_extreme.model.values import as_str

logger = logging.getLogger("trio_extreme.listeners")

_MAX_COUNTED = 1000
_COUNT_INTERVAL = 5.0
_LOG_INTERVAL = 60.0


class Report:
    """The counts and the log of one `Deadlines`. Any thread may read `problem` and `lateness`."""

    def __init__(self, name: str, who: str) -> None:
        self.problem: str | None = None
        #: The seconds since the earliest waiting deadline has passed.
        self.lateness = 0.0
        #: The time of the next count.
        self.count_at = -inf
        #: `settle` waits for this. It is set by the first reading of the table that begins later, and finds no work.
        self.settled: trio.Event | None = None
        self._who = who
        self._command = f"`trio-extreme listeners deadlines {quote(as_str(name))}`"
        self._has_held = False
        self._logged_at: dict[type, float] = {}

    async def count(self, table: DeadlineTable) -> None:
        counts = await table.count(Queue(State.FAILING, _MAX_COUNTED + 1), Queue(State.HELD, _MAX_COUNTED + 1))
        self.count_at = trio.current_time() + _COUNT_INTERVAL
        kinds = [
            (f"over {_MAX_COUNTED:,}" if count > _MAX_COUNTED else f"{count:,}")
            + (f" failing, as with {error}" if error else " held")
            for _, (count, error) in sorted(counts.items())
        ]
        self.problem = f"has deadlines that do not fire ({'; '.join(kinds)}): see {self._command}" if kinds else None
        if State.HELD in counts and not self._has_held:
            logger.warning(
                "%s holds deadlines that were more than look_back overdue when it found them. List them with %s, and "
                "then fire or drop them: see docs/reference/deadlines.md",
                *(self._who, self._command),
            )
        self._has_held = State.HELD in counts

    def log_failure(self, stream: str, error: Exception) -> None:
        if trio.current_time() >= self._logged_at.get(type(error), -inf) + _LOG_INTERVAL:
            self._logged_at[type(error)] = trio.current_time()
            # The library's own texts name the remedy. Those of the program may quote an event.
            remedy = f": {error}" if isinstance(error, InvalidArgument) else ""
            msg = "%s will retry stream %r, and logs such errors once a minute\n%s%s"
            logger.error(msg, self._who, stream, format_traceback(error), remedy)
