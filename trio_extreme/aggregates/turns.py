"""The order in which the calls for one stream go, and what each of them waits for.

Rule 1: a call waits only for the one that has the turn, and that one only for the server or for its function.
Rule 2: a function waits for the commands that it calls in its own task. So such a command never joins a queue that
leads back to it. Whether a function waits for another task is not known.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import Enum

import trio

from trio_extreme.net.reminders import Reminder
from trio_extreme.net.runs import on_behalf_of

_deciding: ContextVar[Turn | None] = ContextVar("deciding", default=None)
"""The turn of the command whose function runs in this task, or has started it."""


class Step(Enum):
    """The thing that a call waits for. The values are the words for the log."""

    QUEUE = "its turn"
    SERVER = "the server to come back"
    READ = "the events of the stream"
    LAG = "a node that lags behind the leader"
    FUNCTION = "the function that was given to decide"
    APPEND = "the answer to its append"


@dataclass(frozen=True, slots=True)
class Outage:
    """A time in which the server gives no answers."""

    since: float
    #: The text of the error that showed it.
    reason: str
    #: True if reads may still work, as on a follower without a leader.
    spares_reads: bool


@dataclass(slots=True)
class Queue:
    """The calls for one stream."""

    lock: trio.Lock = field(default_factory=trio.Lock)
    #: Their number, including the one that has the turn.
    size: int = 0
    current: Turn | None = None
    #: Set when a call has got no answer, until a later one gets one.
    outage: Outage | None = None


class Turn:
    """One call's place in the queue of its stream. Create it in the task of that call."""

    #: Set when it gets the turn.
    reminder: Reminder

    def __init__(self, stream: str, queue: Queue) -> None:
        self.stream = stream
        self.queue = queue
        self.step = Step.QUEUE
        #: When the call was made, and when its step began.
        self.called = self.step_began = trio.current_time()
        #: The unfinished calls that its function has made, in any task.
        self.nested: list[Turn] = []
        self._task = trio.lowlevel.current_task()
        self._caller = on_behalf_of.get() or self._task

    def begin(self, step: Step) -> None:
        self.step, self.step_began = step, trio.current_time()

    @contextmanager
    def deciding(self) -> Iterator[None]:
        """Mark the calls that the block makes, and those of the tasks that it starts, as this command's."""
        self.begin(Step.FUNCTION)
        token = _deciding.set(self)
        try:
            yield
        finally:
            _deciding.reset(token)

    def refuse_cycle(self) -> None:
        """Raise `RuntimeError` if this call would wait for itself."""
        chain = [self]
        # Each connection of a face has its own thread, so another cycle may exist for a moment.
        while (turn := chain[-1].find_blocker()) is not None and turn not in chain:
            chain.append(turn)
        if turn is self:
            streams = " -> ".join(repr(each.stream) for each in chain if each.step is not Step.QUEUE)
            raise RuntimeError(
                f"a command for stream {self.stream!r} cannot wait for itself: the functions for {streams} -> "
                f"{self.stream!r} would each wait for the next; use load in the function, or let a listener send the "
                "second command"
            )

    def find_blocker(self) -> Turn | None:
        """Return the call that surely has to end before this one can, if any."""
        if self.step is Step.QUEUE:
            return self.queue.current
        return next((turn for turn in self.nested if turn._caller is self._task), None)  # noqa: SLF001 - the same class


def enclosing_turn() -> Turn | None:
    """Return the turn of the command whose function makes this call, or has started its task."""
    return _deciding.get()


class Turns:
    """Lets the calls for one stream go one after another, in the order in which they came."""

    def __init__(self) -> None:
        #: By stream. A queue exists only while it has calls.
        self.queues: dict[str, Queue] = {}

    @asynccontextmanager
    async def take(self, stream: str) -> AsyncIterator[Turn]:
        """Wait for the turn, and keep it during the block. Raises `RuntimeError` if it could never come."""
        queue = self.queues.get(stream) or Queue()
        turn, outer = Turn(stream, queue), enclosing_turn()
        self.queues[stream] = queue
        queue.size += 1
        try:
            if outer is not None:
                outer.nested.append(turn)
                turn.refuse_cycle()
            async with queue.lock:
                turn.begin(Step.READ)
                turn.reminder, queue.current = Reminder(), turn
                try:
                    yield turn
                finally:
                    queue.current = None
        finally:
            if outer is not None:
                outer.nested.remove(turn)
            queue.size -= 1
            if not queue.size:
                del self.queues[stream]
