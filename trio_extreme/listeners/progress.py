"""A listener's progress: its checkpoint, when to store it, and its status."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from enum import Enum
from math import inf

import trio

from trio_extreme.errors import DropReason, SubscriptionDropped
from trio_extreme.listeners.checkpoints import BEFORE_FIRST, Checkpoints, from_text, to_text
from trio_extreme.model.values import Position

_RATE_SECONDS = 10.0
_RATE_STEP = 1.0


class ListenerState(Enum):
    """The state of a listener."""

    #: It does not run: it has not been started, or it has ended.
    STOPPED = "stopped"
    #: It runs, and handles nothing until `resume` is called.
    PAUSED = "paused"
    #: It waits until a patch is done.
    PATCHING = "patching"
    #: It handles events that were stored before.
    CATCHING_UP = "catching up"
    #: It has handled everything that was stored, and handles new events as they are written.
    LIVE = "live"


@dataclass(frozen=True, slots=True)
class ListenerStatus:
    """The state of a listener at one moment.

    `place` is the checkpoint of the last event that was handled, or None. `end` is the checkpoint of the last event
    there is, and `lag_events` the number of events between the two. They are None before the first event arrives. A
    listener to the log knows them only while it is LIVE, and `end` only if nothing is left to handle, because positions
    are no event numbers. `lag_seconds` is the age of the last event received, 0 if no more are waiting, and None before
    the first one. `handled` counts since the listener was created, `per_second` over the last ten seconds. `last_error`
    is the last exception that the handler raised.
    """

    state: ListenerState
    place: int | Position | None
    end: int | Position | None
    lag_events: int | None
    lag_seconds: float | None
    last_error: Exception | None
    handled: int
    per_second: float


class Progress:
    """A listener's checkpoint, which is stored every `events` events, or `seconds` after the first unstored one."""

    def __init__(self, checkpoints: Checkpoints, name: str, stream: str, events: int, seconds: float) -> None:
        self.name = name
        self.stream = stream
        #: Everything up to here counts as handled. None if nothing was ever stored.
        self.checkpoint: int | Position | None = None
        self.stored: int | Position | None = None
        self.ended = False
        #: The number of events that were handled since the listener was created.
        self.handled = 0
        #: The time by which the checkpoint has to be stored.
        self.deadline = inf
        #: The scope in which the listener waits for events. It gets the deadline, whichever task sets that.
        self.waiting = trio.CancelScope()
        self._checkpoints = checkpoints
        self._max_unstored = events
        self._seconds = seconds
        self._unstored = 0
        # Handlers that run concurrently store one after another.
        self._storing = False
        self._store_turns = trio.lowlevel.ParkingLot()
        self._waiters: dict[trio.Event, int | Position] = {}

    @property
    def last_handled(self) -> int | Position | None:
        """The checkpoint of the last event that was handled, or None."""
        return None if self.checkpoint == BEFORE_FIRST else self.checkpoint

    async def load(self) -> None:
        self._unstored = 0
        self._set_deadline(inf)
        text = await self._checkpoints.load(self.name)
        where = f"checkpoint {self.name!r} of {self._checkpoints}"
        self.stored = None if text is None else from_text(text, self.stream, where)
        self.start_after(self.stored)

    def start_after(self, checkpoint: int | Position | None) -> None:
        """Count everything up to here as handled, though not by this run."""
        self.checkpoint = checkpoint
        self._wake()

    def advance(self, checkpoint: int | Position, events: int = 1) -> bool:
        """Note that this many more events were handled. Return whether the checkpoint has to be stored."""
        self.checkpoint = checkpoint
        self.handled += events
        if not self._unstored and self._seconds < inf:
            self._set_deadline(trio.current_time() + self._seconds)
        self._unstored += events
        if self._waiters:
            self._wake()
        return self._unstored >= self._max_unstored or (self.deadline < inf and trio.current_time() >= self.deadline)

    async def store(self) -> None:
        """Store the checkpoint, unless it is stored already."""
        # Not a trio.Lock, which takes longer than storing in memory.
        if self._storing:
            await self._store_turns.park()
        self._storing = True
        try:
            checkpoint, unstored, started_at = self.checkpoint, self._unstored, trio.current_time()
            if checkpoint is not None and checkpoint != self.stored:
                await self._checkpoints.store(self.name, to_text(checkpoint, self.stream))
                self.stored = checkpoint
            else:
                await trio.lowlevel.checkpoint()
            self._unstored -= unstored
            if self.deadline < inf:
                # Events that were handled while it was stored are not older than `started_at`.
                self._set_deadline(started_at + self._seconds if self._unstored else inf)
        finally:
            # `_storing` stays True for the task that is unparked: no other task can get in before it.
            if self._store_turns:
                self._store_turns.unpark()
            else:
                self._storing = False

    async def reached(self, checkpoint: int | Position) -> None:
        """Wait until everything up to here is handled. Raises `SubscriptionDropped` if the listener ends before."""
        if self._is_before(checkpoint) and not self.ended:
            waiter = trio.Event()
            self._waiters[waiter] = checkpoint
            try:
                await waiter.wait()
            finally:
                del self._waiters[waiter]
        else:
            await trio.lowlevel.checkpoint()
        if self._is_before(checkpoint):
            msg = f"listener {self.name!r} ended before it had handled {checkpoint}"
            raise SubscriptionDropped(msg, DropReason.LEFT)

    def end(self) -> None:
        """Wake all waiting tasks, because the listener has ended."""
        self.ended = True
        self._wake()

    def _set_deadline(self, deadline: float) -> None:
        if deadline != self.deadline:
            self.deadline = self.waiting.deadline = deadline

    def _wake(self) -> None:
        for waiter, checkpoint in self._waiters.items():
            if self.ended or not self._is_before(checkpoint):
                waiter.set()

    def _is_before(self, checkpoint: int | Position) -> bool:
        # Both are event numbers, or both are positions. Appending nothing to a new stream returns BEFORE_FIRST.
        return checkpoint != BEFORE_FIRST and (self.checkpoint is None or self.checkpoint < checkpoint)


class Rate:
    """The number of events that were handled per second lately."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()

    def sample(self, handled: int) -> None:
        """Note how many events have been handled in total."""
        now = trio.current_time()
        if self._samples and now - self._samples[-1][0] < _RATE_STEP:
            return
        self._samples.append((now, handled))
        while now - self._samples[0][0] > _RATE_SECONDS:
            self._samples.popleft()

    def per_second(self, handled: int) -> float:
        """Return the mean over the last ten seconds, given how many events have been handled in total."""
        now = trio.current_time()
        for since, before in self._samples:
            if 0 < now - since <= _RATE_SECONDS:
                return (handled - before) / (now - since)
        return 0.0
