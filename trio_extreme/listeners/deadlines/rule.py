"""The program's functions, and the one command that applies them to a stream.

Rule 1: the command decides from the stream's current state whether anything is due. A row only says where to look.
Rule 2: events are stored only if they move the deadline, so a second command finds nothing to do.
Rule 3: times are compared as seconds since 1970, because two datetimes of one zone compare by their wall clocks.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property, reduce
from math import inf
from typing import Any

from trio_extreme.aggregates.commands import Aggregates
from trio_extreme.aggregates.copies import deep_copy
from trio_extreme.checkpoints.sql.deadlines import Row, State
from trio_extreme.errors import HistoryIncomplete, InvalidArgument, StreamDeleted, TemporaryError, refuse
from trio_extreme.listeners.deadlines.fingerprint import fingerprint_of
from trio_extreme.model.typed.body_checks import is_body

_MAX_STEPS = 100
"""How often one command calls `decide`."""


class StreamBehindIndex(TemporaryError):
    """A read has ended before an event that the listener has received, as on a follower that lags."""


@dataclass(frozen=True)
class Rule:
    """The checked arguments of a `Deadlines`."""

    aggregates: Aggregates[Any, Any]
    prefix: str
    name: str
    due: Callable[[Any], datetime | None]
    decide: Callable[[Any, datetime], Iterable[Any]]
    now: Callable[[], datetime]
    #: In seconds.
    look_back: float

    @cached_property
    def code(self) -> str:
        """The fingerprint of all that decides which row a stream gets."""
        rules = self.aggregates._rules
        snapshots = self.aggregates._snapshots
        version = None if snapshots is None else snapshots._label
        return fingerprint_of(self.due, rules.initial, rules.evolve, rules.types, rules.whole, version, self.look_back)

    def time(self) -> float:
        return _seconds("now", self.now())

    async def look(self, row: Row, hold_before: float) -> Row | None:
        """Read a stream, and fire its deadline if that is due. Return the new row, or None if the stream is deleted.

        Unless the stream has a new event, a deadline before `hold_before` is held. Raises the errors of a command.
        """
        found = row

        def is_due(state: Any, number: int) -> bool:
            nonlocal found
            if number < row.number:
                raise StreamBehindIndex(f"stream {row.stream!r} ends at {number}, before its event {row.number}")
            due = self._time_of(state)
            is_unchanged = number == row.number
            if due > self.time():
                found = _row_after(row, number, due)
            elif due == row.dropped or (is_unchanged and due < hold_before):
                # After a new event, a dropped deadline may hide a later one, so it is reported again.
                stays_dropped = is_unchanged and due == row.dropped and row.state == State.DROPPED
                found = _row_after(row, number, due, State.DROPPED if stays_dropped else State.HELD)
            else:
                return True
            return False

        aggregates = self.aggregates
        try:
            decision = await aggregates._decide_if(
                row.stream, is_due, self._fire, {"deadlines": self.name}, may_store=hold_before == -inf
            )
        except StreamDeleted:
            return None
        except HistoryIncomplete:
            # A truncated stream still has events.
            if [_ async for _ in aggregates._conn.read_stream(row.stream, count=1, missing_ok=True)]:  # noqa: ASYNC120
                raise
            return None
        return found if decision is None else _row_after(row, decision.number, self._time_of(decision.state))

    def _time_of(self, state: Any) -> float:
        return inf if (due := self.due(state)) is None else _seconds("due", due)

    def _fire(self, state: Any) -> list[Any]:
        """Return the events for the deadlines that have passed."""
        rules = self.aggregates._rules
        now = self.now()
        seconds = _seconds("now", now)
        times = [self._time_of(state)]
        events: list[Any] = []
        while times[-1] <= seconds and len(times) <= _MAX_STEPS:
            decided = self.decide(state if rules.is_immutable else deep_copy(state, {}), now)
            if not isinstance(decided, Iterable) or is_body(decided):
                raise InvalidArgument(f"decide must return a list of events, not {type(decided).__name__}")
            if not (decided := list(decided)):
                raise _unmoved()
            events += decided
            # `evolve` may put an event into the state, and change it there later.
            state = reduce(rules.evolve, deep_copy(decided, {}), state)
            times.append(self._time_of(state))
        # Several deadlines can have the same time, so a single step proves nothing.
        if times[-1] <= seconds and times[-1] <= max(times[0], times[_MAX_STEPS // 2]):
            raise _unmoved()
        return events


def _row_after(row: Row, number: int, due: float, state: State = State.WAITING) -> Row:
    if due == inf:
        state, due = State.IDLE, 0.0
    return Row(row.key, row.stream, number, state, due, dropped=row.dropped)


def _unmoved() -> InvalidArgument:
    return InvalidArgument(
        "decide must return events after which due(state) is later, or None; nothing was stored. If a stream has "
        "dozens of deadlines with the same time, return the events for all of them at once"
    )


def _seconds(function: str, result: object) -> float:
    if not isinstance(result, datetime) or result.tzinfo is None:
        refuse(f"the result of {function}", "a datetime with a time zone", result)
    return result.timestamp()
