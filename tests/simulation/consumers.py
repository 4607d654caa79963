"""Workloads that consume: they record events and notices in order, until they are stopped.

`checker` judges the records.
"""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import trio

from tests.simulation.client import BAD_LUCK
from tests.simulation.ledger import in_words
from tests.simulation.truth import Fact, Place, Truth
from tests.simulation.workloads import Stage, Workload
from trio_extreme import DropReason, Event, StreamDeleted, SubscriptionDropped, TrioExtremeError
from trio_extreme.model.notices import Notice
from trio_extreme.model.values import ALL


class Seen(NamedTuple):
    """An event that was handed out."""

    time: float
    place: Place
    id: bytes


class Heard(NamedTuple):
    """A notice, or None: from here on it is another subscription that goes on where the last one ended."""

    time: float
    notice: Notice | None


@dataclass
class Period:
    """One subscription, or several that continue each other."""

    #: Nothing before the one may be seen; everything from the other on must be.
    first_allowed: Place
    first_wanted: Place
    history: list[Seen | Heard] = field(default_factory=list)
    #: The error that ended it.
    error: TrioExtremeError | None = None

    @property
    def seen(self) -> list[Seen]:
        """The events alone."""
        return [entry for entry in self.history if isinstance(entry, Seen)]


class Enough(Exception):
    """A consumer leaves its subscription, to go on with another."""


class Consumer(Workload):
    """Follows a stream, or the log, at a pace of its own."""

    def __init__(self, stage: Stage, source: str) -> None:
        super().__init__(stage, source)
        self.truth = Truth(stage.store)
        self.periods: list[Period] = []
        #: The events that were missing after the last fault.
        self.due: list[Place] = []
        self._is_over = False
        #: When it was busy with an event, and for how long.
        self._busy: list[tuple[float, float]] = []
        self._pace = self.random.choice((0.0, 0.0, 0.0, 0.01, 0.1, 0.4))
        self._naps = self.random.choice((0.0, 0.0, 0.02))
        self.style = self.random.choice(("notices", "notices", "events", "batches"))

    #: Return whether the subscription may be dropped for being too slow.
    may_overflow = False

    @property
    def hears(self) -> bool:
        """Return whether it asks for notices."""
        return self.style == "notices"

    async def run(self) -> None:
        await self.pause()
        while not self._is_over:
            await self._subscribe()

    async def _subscribe(self) -> None:
        """One subscription, from its beginning to its end."""
        inside = False
        try:
            async with self.open() as events:
                inside = True
                self.entered()
                await self.follow(events)
        except Enough:
            self.note("has enough of it")
        except StreamDeleted as error:
            if not self.truth.is_buried(self.stream):
                self.problem(f"ended with {in_words(error)}, which is not true")
            self._is_over = True
            if self.periods:
                self.periods[-1].error = error
        except TrioExtremeError as error:
            self._ended(error, inside=inside)
            await trio.sleep(0.5)

    def _ended(self, error: TrioExtremeError, *, inside: bool) -> None:
        """Entering may fail for want of luck, where it asks the server. Being inside may not."""
        self.note(f"ended with {in_words(error)}")
        if isinstance(error, SubscriptionDropped) and error.reason is DropReason.OVERFLOW and self.may_overflow:
            self.periods[-1].error = error
        elif inside or not isinstance(error, BAD_LUCK):
            self.problem(f"ended with {in_words(error)}")

    @abstractmethod
    def open(self) -> Any:
        """A new subscription, not entered yet."""

    @abstractmethod
    def entered(self) -> None:
        """Its block was entered."""

    @abstractmethod
    def missing(self, period: Period) -> list[Place]:
        """Return the events that it should have received by now, and has not."""

    def busy(self, start: float, end: float) -> float:
        """Seconds between these moments in which it was busy with events, and did not ask for more."""
        return sum(seconds for began, seconds in self._busy if start <= began + seconds and began <= end)

    def facts(self) -> list[Fact]:
        """Return the events that it can receive at this moment."""
        return self.truth.facts(self.stream)

    def wanted(self, period: Period) -> list[Fact]:
        """Return the events that are missing."""
        seen = {entry.place for entry in period.history if isinstance(entry, Seen)}
        facts = self.facts()
        if isinstance(period.error, StreamDeleted):
            # After a delete nothing more can be read.
            last = period.seen[-1].place if period.seen else None
            facts = [fact for fact in facts if last is not None and fact.place <= last]
        return [fact for fact in facts if fact.place >= period.first_wanted and fact.place not in seen]

    def is_behind(self, *, at_the_end: bool) -> bool:
        """Return whether an event is still to come, which at the end is the last event."""
        if self.truth.is_buried(self.stream):
            return self.is_mourning
        return not self.periods or self.is_waiting(self.periods[-1], at_the_end=at_the_end)

    @abstractmethod
    def is_waiting(self, period: Period, *, at_the_end: bool) -> bool:
        """Return whether an event of this period is still to come."""

    @property
    def is_mourning(self) -> bool:
        """Return whether StreamDeleted is still to be raised."""
        return False

    def note_due(self) -> None:
        """Note that nothing breaks from here on: missing events must arrive in time."""
        self.due = self.missing(self.periods[-1]) if self.periods else []

    async def follow(self, events: Any) -> None:
        """Receive events until this is cancelled, or the subscription raises."""
        items = {"notices": events.with_notices, "events": events.__aiter__, "batches": events.batches}[self.style]()
        while True:
            with self.impatience():
                self._take(await anext(items))
            await self.work()

    def _take(self, item: Any) -> None:
        history = self.periods[-1].history
        for one in [item] if self.style != "batches" else item:
            if isinstance(one, Event):
                stored = one.link or one
                history.append(Seen(trio.current_time(), one.checkpoint, stored.id.bytes_le))
            else:
                history.append(Heard(trio.current_time(), one))
                self.note(in_words(one))

    async def work(self) -> None:
        """Pause, as a program does that handles the event."""
        seconds = self._pace
        if self._naps and self.random.random() < self._naps and not self.is_calm:
            seconds += self.random.uniform(0, 8)
        if seconds:
            self._busy.append((trio.current_time(), seconds))
            await trio.sleep(seconds)

    def grant(self, events: int, size: int) -> None:
        """Say how much the subscription may hold."""
        self.client.grant("" if self.stream == ALL else self.stream, events, size)
