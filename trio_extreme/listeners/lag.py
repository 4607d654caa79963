"""How far a listener is behind.

Its subscription knows that only while the listener takes events from it. If the listener is stuck, paused or waiting,
a task asks the server instead.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from operator import attrgetter
from typing import Any, NamedTuple

import trio

from trio_extreme.errors import ProtocolError, TrioExtremeError
from trio_extreme.listeners.progress import Progress
from trio_extreme.listeners.source import Source
from trio_extreme.model.events import Event
from trio_extreme.model.values import ALL, Position
from trio_extreme.reading.catch_up import CatchUpSubscription

_INTERVAL = 1.0

_MAX_COUNTED = 100_000
"""The lag in the log at which counting stops: each event has to be read for it."""


class Measure(NamedTuple):
    """The fields of `ListenerStatus` that say what is left."""

    end: int | Position | None = None
    events: int | None = None
    seconds: float | None = None


class _Backlog(NamedTuple):
    """The server's last answer: the events from `first` up to the checkpoint `end` were left."""

    first: Event | None
    end: Any
    #: The value that `Progress.handled` will have at `end`.
    handled_at_end: int
    #: The value of `Progress.jumps` for which that holds.
    jumps: int


class Lag:
    """Keeps what is known about the events that a listener has not handled. `measure` works in any thread."""

    def __init__(self, source: Source, progress: Progress) -> None:
        #: The listener has handled all it has received, and waits for its subscription.
        self.is_receiving = False
        self._source = source
        self._progress = progress
        self._subscription: CatchUpSubscription[Any] | None = None
        # The lists of events that may not be handled yet, each with its last checkpoint.
        self._lists: list[tuple[Any, Sequence[Event]]] = []
        # The number of events that were received, as `Progress.handled` counts.
        self._received = 0
        self._backlog: _Backlog | None = None
        self._busy = trio.lowlevel.ParkingLot()

    def follow(self, subscription: CatchUpSubscription[Any] | None) -> None:
        """Note that the listener has a new subscription, or none."""
        self._subscription = subscription
        self._received = self._progress.handled
        self.stop_receiving()
        if subscription is None:
            self._backlog = None

    def stop_receiving(self) -> None:
        self.is_receiving = False
        self._busy.unpark()

    def receive(self, events: Sequence[Event]) -> None:
        """Note that the listener begins to handle these events."""
        handled = self._handled
        # After a new subscription, the same events come again.
        last = events[-1].checkpoint
        self._lists = [*(entry for entry in self._lists if handled < entry[0] < last), (last, events)]
        self._received += len(events)

    async def watch(self) -> None:
        """Ask the server whenever the listener has not turned to its subscription for a while."""
        while True:
            received = self._received
            await trio.sleep(_INTERVAL)
            if self.is_receiving:
                self._backlog = None
                await self._busy.park()
            elif received == self._received and self._source.conn.is_connected:
                # The listener meets the same error when it continues.
                with suppress(TrioExtremeError):
                    await self._ask_server()

    def measure(self, *, is_live: bool) -> Measure:
        """Return what is left. `is_live` says that the subscription has caught up."""
        handled, lists, subscription, backlog = self._handled, self._lists, self._subscription, self._valid_backlog()
        buffered = None if subscription is None else subscription.statistics().lag
        if buffered and self._source.filter is not None:
            # If the server cannot filter, the buffer has other events too.
            buffered = 0
        counts = []
        if backlog is not None:
            counts.append(backlog.handled_at_end - self._progress.handled)
        if buffered is not None and (is_live or (lists and self._source.stream != ALL)):
            counts.append(buffered + self._received - self._progress.handled)
        elif lists and self._source.stream != ALL and backlog is None:
            counts.append(lists[-1][0] - handled)
        events = max(0, *counts) if counts else None
        if events == 0:
            return Measure(self._progress.last_handled, 0, 0.0) if self._source.conn.is_connected else Measure()
        oldest = self._oldest(handled, lists, backlog)
        return Measure(self._end(lists, buffered, backlog), events, None if oldest is None else _age(oldest))

    @property
    def _handled(self) -> Any:
        checkpoint = self._progress.checkpoint
        return self._source.beginning if checkpoint is None else checkpoint

    def _end(self, lists: list[Any], buffered: int | None, backlog: _Backlog | None) -> int | None:
        if self._source.stream == ALL:
            return None
        ends = [] if backlog is None else [backlog.end]
        if lists:
            ends.append(lists[-1][0] + (buffered or 0))
        return max(ends, default=None)

    @staticmethod
    def _oldest(handled: Any, lists: list[tuple[Any, Sequence[Event]]], backlog: _Backlog | None) -> Event | None:
        """Return the first event that is not handled, or the last one before it if that has not arrived yet."""
        if backlog is not None and backlog.first is not None and backlog.first.checkpoint > handled:
            return backlog.first
        for last, events in lists:
            if last > handled:
                return events[bisect_right(events, handled, key=attrgetter("checkpoint"))]
        return lists[-1][1][-1] if lists else None

    def _valid_backlog(self) -> _Backlog | None:
        backlog = self._backlog
        if backlog is None or self._handled > backlog.end:
            return None
        # A waiting replica's checkpoint jumps, without counting the events in between.
        return backlog if backlog.jumps == self._progress.jumps else None

    async def _ask_server(self) -> None:  # noqa: ASYNC910 - the caller has slept
        # A stream's events have numbers. Those of the log are counted, each of them once.
        known = self._valid_backlog() if self._source.stream == ALL else None
        if known is None:
            known = _Backlog(None, self._handled, self._progress.handled, self._progress.jumps)
        if known.handled_at_end - self._progress.handled < _MAX_COUNTED:
            ahead = await self._source.look_ahead(known.end)
            first = known.first or ahead.first
            self._backlog = _Backlog(first, ahead.end, known.handled_at_end + ahead.events, known.jumps)


def _age(event: Event) -> float | None:
    try:
        return max(0.0, (datetime.now(UTC) - (event.link or event).created).total_seconds())
    except ProtocolError:
        return None
