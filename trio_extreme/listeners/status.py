"""The state and the counts that a listener reports."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from enum import Enum
from typing import NamedTuple

import trio

from trio_extreme.model.events import Event
from trio_extreme.model.values import Position

_RATE_SECONDS = 10.0
_RATE_STEP = 1.0


class ListenerState(Enum):
    """The state of a listener."""

    #: It does not run: it has not been started, or it has ended.
    STOPPED = "stopped"
    #: It runs, and handles nothing until `resume` is called.
    PAUSED = "paused"
    #: It waits until a patch is done, or until `rebuild` has cleared the read model.
    PATCHING = "patching"
    #: It handles events that were stored before.
    CATCHING_UP = "catching up"
    #: It has handled everything that was stored, and handles new events as they are written.
    LIVE = "live"
    #: Another replica works, and this one is ready to take over.
    WAITING = "waiting"
    #: It has lost the server or its database, and waits for it.
    OFFLINE = "offline"


@dataclass(frozen=True, slots=True)
class PartitionStatus:
    """The state of one partition of a listener.

    - `state`: WAITING if it does not run in this replica
    - `place`: the checkpoint up to which its events are handled, or None
    - `lag_seconds`, `last_error`: as in `ListenerStatus`, but known only to the replica that runs it
    """

    number: int
    state: ListenerState
    place: int | Position | None
    lag_seconds: float | None
    last_error: Exception | None


@dataclass(frozen=True, slots=True)
class ListenerStatus:
    """The state of a listener at one moment.

    - `place`: the checkpoint of the last event that was handled, or None
    - `end`: the checkpoint of the last event there is. For the log it is known only if nothing is left to handle
    - `lag_events`: the number of events that are left. In the log they are counted only while the status is read, so it
      can be too low. It is None while the listener is catching up at speed
    - `lag_seconds`: the age of the oldest event that is left, or 0 if there is none
    - `last_error`: the last exception that the handler raised, the last `DatabaseUnavailable`, or a
      `CheckpointError` for a full dead-letter queue or the reset of a projection
    - `handled`, `errors`: the events handled, and the calls of the handler that failed, since the listener was created
    - `per_second`: the events handled per second, over the last ten seconds
    - `stalled_since`: when the oldest wait began that has lasted for a minute, as for a handler that hangs or keeps
      failing, in UTC; None if there is none. A WARNING says what it waits for
    - `partitions`: with `partitions=`, the status of each. `place` and the lag are then those of the slowest one, in
      any replica, and the other fields are about the partitions of this replica
    - `dead_letters`, `dead_letter_seconds`: with `DeadLetter`, the number of entries in all partitions, and the age of
      the oldest or 0. They are None without that policy, and until the listener has connected to its store

    The end and the lag are None if they are not known, as without a server. A listener that is stuck, paused or waiting
    asks the server for them every second.
    """

    state: ListenerState
    place: int | Position | None
    end: int | Position | None
    lag_events: int | None
    lag_seconds: float | None
    last_error: Exception | None
    handled: int
    per_second: float
    errors: int = 0
    stalled_since: datetime | None = None
    partitions: tuple[PartitionStatus, ...] = ()
    dead_letters: int | None = None
    dead_letter_seconds: float | None = None


class Activity(NamedTuple):
    """The current work of a partition, or of a listener without partitions."""

    checkpoint: int | Position | None
    #: The first event that it has received and not handled.
    oldest: Event | None
    last_error: Exception | None
    is_retrying: bool


class Rate:
    """The number of events that were handled per second lately."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()
        # Metrics are collected in a thread, which cannot ask Trio for the time.
        self._now: Callable[[], float] = float

    def sample(self, handled: int) -> None:
        """Note how many events have been handled in total."""
        now = trio.current_time()
        if self._samples and now - self._samples[-1][0] < _RATE_STEP:
            return
        self._now = trio.lowlevel.current_clock().current_time
        self._samples.append((now, handled))
        while now - self._samples[0][0] > _RATE_SECONDS:
            self._samples.popleft()

    def per_second(self, handled: int) -> float:
        """Return the mean over the last ten seconds, given how many events have been handled in total."""
        now = self._now()
        for since, before in tuple(self._samples):
            if 0 < now - since <= _RATE_SECONDS:
                return (handled - before) / (now - since)
        return 0.0
