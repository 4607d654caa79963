"""The kinds of consumers: of everything, of filtered events, and of new events."""

from typing import Any

import trio

from tests.simulation.consumers import Consumer, Noticed, Period, Resubscribe, Seen
from tests.simulation.filters import FilterCase
from tests.simulation.oracle import Offset, Stored
from tests.simulation.workloads import Context
from trio_extreme import END, START, Position
from trio_extreme.model.notices import Checkpoint, Reconnected
from trio_extreme.model.values import ALL


class CatchUp(Consumer):
    """A catch-up consumer. Some leave now and then, and resume after their last checkpoint."""

    _starts: tuple[str, ...] = ("nothing yet", "start", "start", "here", "after", "end", "ahead")

    def __init__(self, context: Context, source: str) -> None:
        super().__init__(context, source)
        self._resubscribe_rate = self.random.choice((0.0, 0.0, 0.02))
        self._start: dict[str, Any] = {}
        self._options: dict[str, Any] = {}
        self.set_limits(self.client.settings.buffer_events, self.client.settings.buffer_bytes)

    def missing(self, period: Period) -> list[Offset]:
        """Events that could be read at all times. An event that was hidden for a while may be missing."""
        return [event.offset for event in self.wanted(period) if event.lasting or self._was_passed(event, period)]

    def _was_passed(self, event: Stored, period: Period) -> bool:
        """Return whether a later event of the log came before this one was scavenged."""
        if self.stream != ALL:
            return False
        return any(seen.time < event.scavenged_at and seen.offset > event.offset for seen in period.seen)

    def is_waiting(self, period: Period, *, at_the_end: bool) -> bool:
        return bool(self.missing(period))

    @property
    def expects_stream_deleted(self) -> bool:
        """Return whether StreamDeleted is still to be raised."""
        return not self.periods or self.periods[-1].error is None

    def open(self) -> Any:
        self._start = self._resume() if self.periods else self._begin()
        self.note(f"subscribes with {self._start}")
        conn, options = self.client.conn, self._start | self._options
        return conn.subscribe_all(**options) if self.stream == ALL else conn.subscribe(self.stream, **options)

    def entered(self) -> None:
        if self._start.get("start") is END:
            self.periods[-1].first_wanted = self.oracle.next_offset(self.stream)

    def _begin(self) -> dict[str, Any]:
        """The argument that says where to start, and the first event that may and must be received."""
        start: Offset = Position(0, 0) if self.stream == ALL else 0
        stored = [event.offset for event in self.oracle.durable(self.stream)]
        kind = self.random.choice(self._starts)
        if kind == "nothing yet" or (kind in ("here", "after") and not stored):
            argument: dict[str, Any] = {"after": None}
        elif kind == "start":
            argument = {"start": START}
        elif kind == "ahead" and self.stream != ALL:
            ahead = len(stored) + self.random.randrange(4)
            argument, start = {"start": ahead + 1}, ahead + 1
        elif kind in ("end", "ahead"):
            argument, start = {"start": END}, self.oracle.next_durable_offset(self.stream)
        else:
            at = self.random.choice(stored)
            argument = {"start" if kind == "here" else "after": at}
            start = at if kind == "here" else _following(at)
        self.periods.append(Period(start, start))
        return argument

    def _resume(self) -> dict[str, Any]:
        """Return the argument that resumes after the previous subscription."""
        kept = [offset for entry in self.periods[-1].history if (offset := self.checkpoint_of(entry)) is not None]
        self.periods[-1].history.append(Noticed(trio.current_time(), None))
        return {"after": kept[-1]} if kept else self._start

    def checkpoint_of(self, entry: Seen | Noticed) -> Offset | None:
        """Return the entry's checkpoint, if it has one."""
        return entry.offset if isinstance(entry, Seen) else None

    async def work(self) -> None:
        await super().work()
        history = self.periods[-1].history
        kept = history and self.checkpoint_of(history[-1]) is not None
        if kept and not self.is_calm and self.random.random() < self._resubscribe_rate:
            raise Resubscribe


class Filtered(CatchUp):
    """Follows the log with a filter. It saves checkpoints between events too, and resumes after them."""

    def __init__(self, context: Context, choice: FilterCase) -> None:
        super().__init__(context, ALL)
        self._choice = choice
        self._options = {"filter": choice.filter}
        self._resubscribe_rate = self.random.choice((0.0, 0.05, 0.3))
        self.style = self.random.choice(("notices", "notices", "notices", self.style))

    def __repr__(self) -> str:
        return f"{super().__repr__()} with {self._choice.filter!r}"

    def stored(self) -> list[Stored]:
        return self.oracle.matching(self._choice.matches)

    def checkpoint_of(self, entry: Seen | Noticed) -> Offset | None:
        if isinstance(entry, Noticed) and isinstance(entry.notice, Checkpoint):
            return entry.notice.position
        return super().checkpoint_of(entry)


class Restless(CatchUp):
    """Stays near the end of the log and goes live again and again, at events that a scavenge may remove meanwhile."""

    _starts = ("end",)

    def __init__(self, context: Context) -> None:
        super().__init__(context, ALL)
        self._pace = self._naps = 0.0
        self._resubscribe_rate = 0.3


class Absent(Filtered):
    """Starts late and takes breaks, so that a scavenge removes its last event before it goes on."""

    def __init__(self, context: Context, choice: FilterCase) -> None:
        super().__init__(context, choice)
        self._pause = context.calm_at / 3
        self._resubscribe_rate = self.random.choice((0.05, 0.3))
        self._absence = self.random.choice((0.5, 3.0))


class Live(Consumer):
    """Follows new events."""

    def __init__(self, context: Context, source: str) -> None:
        super().__init__(context, source)
        # Without notices, the log reports gaps, and says less of where they are.
        self.style = self.random.choice(("notices", "notices", "notices", self.style))
        self._allowed: Offset
        self.set_limits(self.client.settings.buffer_events, self.client.settings.buffer_bytes)

    def missing(self, period: Period) -> list[Offset]:
        """Return the events that could be read at all times, and hidden ones that it has passed without a gap."""
        shows_gaps = self.stream != ALL and (self.wants_notices or not self._was_warned())
        wanted = self.wanted(period)
        return [event.offset for event in wanted if event.lasting or (shows_gaps and _was_passed(period, event.offset))]

    def _was_warned(self) -> bool:
        wanted = f"the subscription to stream {self.stream!r} has a gap: events may be missing, and cannot be read"
        return wanted in self.client.trace.warnings

    def is_waiting(self, period: Period, *, at_the_end: bool) -> bool:
        return bool(self.missing(period))

    def open(self) -> Any:
        self._allowed = self.oracle.next_durable_offset(self.stream)
        conn = self.client.conn
        return conn.subscribe_all_live() if self.stream == ALL else conn.subscribe_live(self.stream)

    def entered(self) -> None:
        self.periods.append(Period(self._allowed, self.oracle.next_offset(self.stream)))


def _was_passed(period: Period, offset: Offset) -> bool:
    """Return whether a later event came without the notice of a gap before it."""
    reported = False
    for entry in period.history:
        if isinstance(entry, Seen):
            if entry.offset > offset:
                return not reported
            reported = False
        elif isinstance(entry.notice, Reconnected):
            reported |= entry.notice.gap_possible
    return False


def _following(offset: Offset) -> Offset:
    if isinstance(offset, Position):
        return Position(offset.commit, offset.prepare + 1)
    return offset + 1
