"""The events of a group that wait for a consumer, and those that a consumer has not acked.

See docs/internals/protocol.md, 3.10.
"""

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable
from itertools import islice
from math import inf

from trio_extreme.embedded.groups.consumers import Message, Pushed


class Backlog:
    """Events that wait for a consumer: first those to deliver again, by number, then new ones.

    Replayed parked events come after those that were never parked.
    """

    def __init__(self) -> None:
        self._again: deque[Message] = deque()
        self._new: deque[Message] = deque()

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
        for messages in (self._again, self._new):
            waiting: list[Message] = []
            pushed = Pushed.SENT
            while messages and (pushed := push(messages[0])) is not Pushed.FULL:
                message = messages.popleft()
                if pushed is Pushed.WAITS:
                    waiting.append(message)
            messages.extendleft(reversed(waiting))
            if pushed is Pushed.FULL:
                return


class Outstanding:
    """The events that consumers have not acked, by id, with their deadlines.

    If two events have the same id, only the first is known here. Some servers (`keeps_deadlines`) never drop a
    deadline: if an event was delivered again, its old deadline still makes it late.
    """

    def __init__(self, *, keeps_deadlines: bool) -> None:
        self._keeps_deadlines = keeps_deadlines
        self._messages: dict[bytes, tuple[Message, float]] = {}
        # Ascending, because all events of a group have the same timeout.
        self._kept_deadlines: deque[tuple[float, bytes]] = deque()
        # The sorted numbers of the events that were not replayed.
        self._numbers: list[int] = []

    def __len__(self) -> int:
        return len(self._messages)

    def __contains__(self, event_id: bytes) -> bool:
        return event_id in self._messages

    def __getitem__(self, event_id: bytes) -> Message:
        return self._messages[event_id][0]

    def add(self, message: Message, deadline: float) -> None:
        if message.id in self._messages:
            return
        self._messages[message.id] = message, deadline
        if not message.is_replayed:
            insort(self._numbers, message.number)
        if self._keeps_deadlines and deadline < inf:
            self._kept_deadlines.append((deadline, message.id))

    def pop(self, event_id: bytes) -> Message | None:
        message, _ = self._messages.pop(event_id, (None, inf))
        if message is not None and not message.is_replayed:
            del self._numbers[bisect_left(self._numbers, message.number)]
        return message

    def pop_late(self, now: float) -> list[Message]:
        """Remove and return the events whose deadline has passed, oldest deadline first."""
        ids: list[bytes] = []
        while self._kept_deadlines and self._kept_deadlines[0][0] <= now:
            ids.append(self._kept_deadlines.popleft()[1])
        ids += [event_id for event_id, (_, deadline) in self._messages.items() if deadline <= now]
        return [message for event_id in ids if (message := self.pop(event_id))]

    def lowest(self) -> int | None:
        """Return the lowest event number, without replayed events."""
        return self._numbers[0] if self._numbers else None
