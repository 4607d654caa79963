"""Workloads that consume: they record events and notices in order, until they are stopped.

`checker` judges the records.
"""

from abc import abstractmethod
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import trio

from tests.simulation.client import TRANSIENT_ERRORS
from tests.simulation.ledger import summarize
from tests.simulation.oracle import Offset, Stored
from tests.simulation.workloads import Context, Workload
from trio_extreme import Event, StreamDeleted, TrioExtremeError
from trio_extreme.model.notices import Notice
from trio_extreme.model.values import ALL


class Seen(NamedTuple):
    """A delivered event."""

    time: float
    offset: Offset
    id: bytes


class Noticed(NamedTuple):
    """A notice, or None where a new subscription continues the previous one."""

    time: float
    notice: Notice | None


@dataclass
class Period:
    """One subscription, or several that continue each other."""

    #: No event before the first may be delivered. Every event from the second on must be.
    first_allowed: Offset
    first_wanted: Offset
    history: list[Seen | Noticed] = field(default_factory=list)
    #: The error that ended it.
    error: TrioExtremeError | None = None

    @property
    def seen(self) -> list[Seen]:
        return [entry for entry in self.history if isinstance(entry, Seen)]


class Resubscribe(Exception):
    """A consumer leaves its subscription, to resume with a new one."""


class Consumer(Workload):
    """Follows a stream, or the log, at a pace of its own."""

    def __init__(self, context: Context, source: str) -> None:
        super().__init__(context, source)
        self.oracle = context.oracle
        self.periods: list[Period] = []
        #: The events that were missing after the last fault.
        self.due: list[Offset] = []
        self._is_over = False
        #: When it was busy with an event, and for how long.
        self._busy: list[tuple[float, float]] = []
        self._pace = self.random.choice((0.0, 0.0, 0.0, 0.01, 0.1, 0.4))
        self._naps = self.random.choice((0.0, 0.0, 0.02))
        # Seconds between leaving a subscription and resuming it.
        self._absence = 0.0
        self.style = self.random.choice(("notices", "notices", "events", "batches"))

    @property
    def wants_notices(self) -> bool:
        return self.style == "notices"

    async def run(self) -> None:
        await self.pause()
        while not self._is_over:
            await self._subscribe()

    async def _subscribe(self) -> None:
        inside = False
        try:
            async with self.open() as events:
                inside = True
                self.entered()
                await self.follow(events)
        except Resubscribe:
            self.note("leaves to resubscribe")
            await self._rest(self._absence)
        except StreamDeleted as error:
            if not self.oracle.is_hard_deleted(self.stream):
                self.problem(f"ended with {summarize(error)}, which is not true")
            self._is_over = True
            if self.periods:
                self.periods[-1].error = error
        except TrioExtremeError as error:
            self._ended(error, inside=inside)
            await trio.sleep(0.5)

    def _ended(self, error: TrioExtremeError, *, inside: bool) -> None:
        """Faults may make entering a subscription fail, but must not end an open one."""
        self.note(f"ended with {summarize(error)}")
        if inside or not isinstance(error, TRANSIENT_ERRORS):
            self.problem(f"ended with {summarize(error)}")

    @abstractmethod
    def open(self) -> Any:
        """A new subscription, not entered yet."""

    @abstractmethod
    def entered(self) -> None:
        """Note that the subscription is open."""

    @abstractmethod
    def missing(self, period: Period) -> list[Offset]:
        """Return the events that it should have received by now, and has not."""

    def busy(self, start: float, end: float) -> float:
        """Seconds between these moments in which it was busy with events, and did not ask for more."""
        return sum(seconds for began, seconds in self._busy if start <= began + seconds and began <= end)

    def stored(self) -> list[Stored]:
        """Return the events that it can receive at this moment."""
        return self.oracle.stored(self.stream)

    def wanted(self, period: Period) -> list[Stored]:
        seen = {entry.offset for entry in period.history if isinstance(entry, Seen)}
        stored = self.stored()
        if isinstance(period.error, StreamDeleted):
            # After a delete nothing more can be read.
            last = period.seen[-1].offset if period.seen else None
            stored = [event for event in stored if last is not None and event.offset <= last]
        return [event for event in stored if event.offset >= period.first_wanted and event.offset not in seen]

    def is_behind(self, *, at_the_end: bool) -> bool:
        """Return whether an event is still to come, which at the end is the last event."""
        if self.oracle.is_hard_deleted(self.stream):
            return self.expects_stream_deleted
        return not self.periods or self.is_waiting(self.periods[-1], at_the_end=at_the_end)

    @abstractmethod
    def is_waiting(self, period: Period, *, at_the_end: bool) -> bool:
        """Return whether an event of this period is still to come."""

    @property
    def expects_stream_deleted(self) -> bool:
        """Return whether StreamDeleted is still to be raised."""
        return False

    def note_due(self) -> None:
        """Note that nothing breaks from here on: missing events must arrive in time."""
        self.due = self.missing(self.periods[-1]) if self.periods else []

    async def follow(self, events: Any) -> None:
        """Receive events until this is cancelled, or the subscription raises."""
        items = {"notices": events.with_notices, "events": events.__aiter__, "batches": events.batches}[self.style]()
        while True:
            with self.maybe_cancelled():
                self._take(await anext(items))
            await self.work()

    def _take(self, item: Any) -> None:
        history = self.periods[-1].history
        for one in [item] if self.style != "batches" else item:
            if isinstance(one, Event):
                stored = one.link or one
                history.append(Seen(trio.current_time(), one.checkpoint, stored.id.bytes_le))
            else:
                history.append(Noticed(trio.current_time(), one))
                self.note(summarize(one))

    async def work(self) -> None:
        """Pause, as a program does that handles the event."""
        seconds = self._pace
        if self._naps and self.random.random() < self._naps and not self.is_calm:
            seconds += self.random.uniform(0, 8)
        await self._rest(seconds)

    async def _rest(self, seconds: float) -> None:
        if seconds:
            self._busy.append((trio.current_time(), seconds))
            await trio.sleep(seconds)

    def set_limits(self, events: int, size: int) -> None:
        self.client.set_limits("" if self.stream == ALL else self.stream, events, size)
