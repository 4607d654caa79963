"""The events of a group that wait for a consumer, and those that a consumer has not acked (docs/protocol.md, 3.10)."""

from __future__ import annotations

from bisect import insort
from collections import deque
from collections.abc import Callable, Iterator
from heapq import heapify, heappop, heappush
from itertools import count, islice
from math import inf
from typing import TypeVar

from trio_extreme.embedded.groups.consumers import Message, Pushed

N = TypeVar("N", int, float)

_MOST_STALE = 1000
"""The limit for leftover numbers and deadlines of acked events."""


class Backlog:
    """Events that wait for a consumer: first those to deliver again, by number, then new ones.

    Replayed parked events come after those that were never parked.
    """

    def __init__(self) -> None:
        self._again: deque[Message] = deque()
        self._new: deque[Message] = deque()

    def __repr__(self) -> str:
        return f"<Backlog: {len(self._again)} again, {len(self._new)} new>"

    def __len__(self) -> int:
        return len(self._again) + len(self._new)

    @property
    def new(self) -> int:
        """The number of new events."""
        return len(self._new)

    @property
    def again(self) -> int:
        """The number of events that wait for a retry."""
        return len(self._again)

    def add(self, message: Message) -> None:
        """Add a new event."""
        self._new.append(message)

    def add_again(self, message: Message) -> None:
        """Add an event that was delivered before, or parked."""
        insort(self._again, message, key=lambda message: (message.is_replayed, message.number))

    def lowest(self) -> int | None:
        """Return the lowest event number, without replayed events: their numbers are from another stream."""
        first = [*islice(self._again, 1), *islice(self._new, 1)]
        return min((message.number for message in first if not message.is_replayed), default=None)

    def hand_out(self, push: Callable[[Message], Pushed]) -> None:
        """Offer the events in their order. If one has to wait for its own consumer, others can pass it."""
        if _hand_out(self._again, push):
            _hand_out(self._new, push)


def _hand_out(messages: deque[Message], push: Callable[[Message], Pushed]) -> bool:
    """Return whether all events were offered. If not, no consumer has room."""
    waiting: list[Message] = []
    while messages:
        pushed = push(messages[0])
        if pushed is Pushed.FULL:
            break
        message = messages.popleft()
        if pushed is Pushed.WAITS:
            waiting.append(message)
    is_through = not messages
    messages.extendleft(reversed(waiting))
    return is_through


class Outstanding:
    """The events that consumers have not acked, by id, with their deadlines.

    If two events have the same id, only the first is known here. Some servers (`keeps_deadlines`) never drop a
    deadline: if an event was delivered again, its old deadline still makes it late.
    """

    def __init__(self, *, keeps_deadlines: bool) -> None:
        self._keeps_deadlines = keeps_deadlines
        self._messages: dict[bytes, tuple[Message, int]] = {}
        self._deadlines: list[tuple[float, int, bytes]] = []
        # Event numbers. Some may be of events that were acked.
        self._numbers: list[tuple[int, int, bytes]] = []
        self._turns = count()

    def __repr__(self) -> str:
        return f"<Outstanding: {len(self._messages)} events>"

    def __len__(self) -> int:
        return len(self._messages)

    def __contains__(self, event_id: bytes) -> bool:
        return event_id in self._messages

    def get(self, event_id: bytes) -> Message | None:
        """Return the event with this id, or None."""
        found = self._messages.get(event_id)
        return None if found is None else found[0]

    def start(self, message: Message, deadline: float) -> None:
        """Note that a consumer has this event."""
        if message.id in self._messages:
            return
        turn = next(self._turns)
        self._messages[message.id] = message, turn
        if not message.is_replayed:
            heappush(self._numbers, (message.number, turn, message.id))
        if deadline < inf:
            heappush(self._deadlines, (deadline, turn, message.id))
        most = _MOST_STALE + 2 * len(self._messages)
        if len(self._numbers) > most:
            self._numbers = self._still_outstanding(self._numbers)
        if len(self._deadlines) > most and not self._keeps_deadlines:
            self._deadlines = self._still_outstanding(self._deadlines)

    def remove(self, event_id: bytes) -> None:
        """Remove an event that was acked or is delivered again."""
        self._messages.pop(event_id, None)

    def take_late(self, now: float) -> Iterator[Message]:
        """Remove and yield the events whose deadline has passed, oldest deadline first."""
        while self._deadlines and self._deadlines[0][0] <= now:
            _, turn, event_id = heappop(self._deadlines)
            message, started = self._messages.get(event_id, (None, -1))
            if message is not None and (started == turn or self._keeps_deadlines):
                del self._messages[event_id]
                yield message

    def _still_outstanding(self, entries: list[tuple[N, int, bytes]]) -> list[tuple[N, int, bytes]]:
        """Return the entries of events that are still outstanding."""
        left = [entry for entry in entries if self._is_outstanding(entry[1], entry[2])]
        heapify(left)
        return left

    def lowest(self) -> int | None:
        """Return the lowest event number, replayed events left out."""
        while self._numbers and not self._is_outstanding(*self._numbers[0][1:]):
            heappop(self._numbers)
        return self._numbers[0][0] if self._numbers else None

    def _is_outstanding(self, turn: int, event_id: bytes) -> bool:
        """Return whether the event is outstanding since this turn."""
        return self._messages.get(event_id, (None, -1))[1] == turn
