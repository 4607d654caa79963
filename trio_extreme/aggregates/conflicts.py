"""The steps between a conflict and the next decision: pause, read, and wait for a node that lags.

A decision on a state that lacks the leader's events would only be refused again. That would look like one more
conflict, although nobody else writes.
"""

from __future__ import annotations

from random import uniform
from typing import Any

import trio

from trio_extreme.aggregates.appending import Conflict, append_at
from trio_extreme.aggregates.history import History
from trio_extreme.aggregates.loading import catch_up
from trio_extreme.aggregates.outages import describe_timeout, settings_of
from trio_extreme.aggregates.turns import Step, Turn
from trio_extreme.client.connection import Connection
from trio_extreme.errors import OperationTimedOut, OutcomeUnknown, TooManyConflicts, TrioExtremeError

ATTEMPTS = 20
FIRST_PAUSE, LONGEST_PAUSE = 0.01, 0.5
"""The limit of the random pause after a conflict, and the pause between reads of a node that lags. Both double."""


class Conflicts:
    """The conflicts of one command."""

    def __init__(self, conn: Connection, turn: Turn, history: History[Any, Any]) -> None:
        self._conn = conn
        self._turn = turn
        self._history = history
        self._count = 0
        # The seconds that it may still wait for a node that lags.
        self._patience = settings_of(conn).operation_timeout

    async def resolve(self, conflict: Conflict) -> None:
        """Add the events that caused a conflict to the history. Raises `TooManyConflicts` and `OperationTimedOut`."""
        self._count += 1
        if self._count == ATTEMPTS:
            raise conflict.doubt or TooManyConflicts(self._history.stream, ATTEMPTS)
        await trio.sleep(uniform(0, min(LONGEST_PAUSE, FIRST_PAUSE * 2 ** (self._count - 1))))  # noqa: S311 - no secret
        try:
            self._turn.begin(Step.READ)
            await catch_up(self._conn, self._history)
            self._turn.begin(Step.LAG)
            await self._wait_for_node(conflict)
        except TrioExtremeError as error:
            if conflict.doubt is None:
                raise
            # This error would say that nothing was written.
            raise conflict.doubt from error

    async def _wait_for_node(self, conflict: Conflict) -> None:  # noqa: ASYNC910 - it follows a read
        history, pause = self._history, FIRST_PAUSE
        deadline = trio.current_time() + self._patience
        while conflict.is_ahead_of(history.number):
            if trio.current_time() >= deadline:
                raise self._lag_error(conflict.actual)
            await trio.sleep_until(min(trio.current_time() + pause, deadline))
            pause = min(2 * pause, LONGEST_PAUSE)
            await catch_up(self._conn, history)
            # A refusal also counts events that are not committed yet, and an election can drop those.
            if conflict.is_ahead_of(history.number) and await self._is_current():
                break
        self._patience = deadline - trio.current_time()

    async def _is_current(self) -> bool:
        try:
            outcome = await append_at(self._conn, self._history.stream, self._history.number, ())
        except OutcomeUnknown:
            return False
        return not isinstance(outcome, Conflict)

    def _lag_error(self, last: int | None) -> OperationTimedOut:
        history = self._history
        shown = "no events" if history.ends is None else f"events up to number {history.number}"
        leader = "has more" if last is None else f"is at number {last}"
        return OperationTimedOut(
            f"the node that answers reads lags behind the leader: after {describe_timeout(self._conn)} it shows "
            f"{shown} of stream {history.stream!r}, but the leader {leader}; nothing was written; "
            "send the command again, or connect to the leader"
        )
