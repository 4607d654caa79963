"""The warning about a call that keeps its stream's turn for long.

A function may take as long as it likes, so there is no deadline. A queue that moves is never reported.
"""

import logging
from contextvars import Context

import trio

from trio_extreme.aggregates.turns import Queues, Step, Turn
from trio_extreme.client.connection import Connection, engine_of
from trio_extreme.net.reminders import FIRST_REMINDER
from trio_extreme.net.runs import check_run

logger = logging.getLogger("trio_extreme.commands")

_SHORTEST_SLEEP = 0.1
"""Seconds. Each look goes through all turns, and thousands of them may hang."""


class StallWatch:
    """Watches all turns of one `Aggregates` with one task, which ends when it wakes up and finds none."""

    def __init__(self, queues: Queues) -> None:
        self._queues = queues
        self._is_running = False

    def start(self, conn: Connection) -> None:
        """Start the task among those of the connection, unless it runs or the connection has ended."""
        requests = engine_of(conn).requests
        check_run(requests.owner)
        if not self._is_running and requests.nursery is not None and requests.ended is None:
            # It serves all callers, so its log records must not get the context of this one.
            Context().run(requests.nursery.start_soon, self._watch)
            self._is_running = True

    async def _watch(self) -> None:
        try:
            await trio.sleep(FIRST_REMINDER)
            while self._queues:  # noqa: ASYNC110 - an event would cost each command a wake-up
                await trio.sleep(max(self._report(), _SHORTEST_SLEEP))
        finally:
            self._is_running = False

    def _report(self) -> float:
        """Log the warnings that are due, and return the seconds until the next one can be."""
        seconds = FIRST_REMINDER
        for queue in self._queues.values():
            if (turn := queue.current) is not None:
                if turn.reminder.take():
                    _warn(turn)
                seconds = min(seconds, turn.reminder.due - trio.current_time())
        return seconds


def _warn(turn: Turn) -> None:
    cause = turn.step.value
    if streams := sorted({each.streams for each in turn.nested if each.step is Step.QUEUE}):
        cause += f", whose own commands wait for the lock on {', '.join(streams)}"
    logger.warning(
        "a command has held the lock on stream %s for %.0f s, and waits for %s; calls that wait behind it: %d",
        turn.streams,
        turn.reminder.waited,
        cause,
        len({each for queue in turn.queues.values() for each in queue.waiting}),
    )
