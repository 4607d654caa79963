"""The order in which the calls for a stream go, and what each of them waits for.

Rule 1: a call gets the turns of all its streams at once, and has none while it waits. So calls for several streams
cannot block each other. Calls that share a stream go in the order in which they came.
Rule 2: a call that a function makes waits only for those that have a turn. An earlier call for several streams may be
waiting for that very function.
Rule 3: a function waits for the commands that it calls in its own task. So such a command never joins a queue that
leads back to it. Whether a function waits for another task is not known.
"""

from collections import OrderedDict
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import Enum
from itertools import chain, islice

import trio

from trio_extreme.net.reminders import Reminder
from trio_extreme.net.runs import on_behalf_of

_deciding: ContextVar[Turn | None] = ContextVar("deciding", default=None)
"""The turn of the command whose function runs in this task, or has started it."""


class Step(Enum):
    """The thing that a call waits for. The values are the words for the log."""

    QUEUE = "the stream's lock"
    SERVER = "the server to come back"
    READ = "the events of the stream"
    LAG = "a node that lags behind the leader"
    METADATA = "the function that returns its metadata"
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
    """The calls of one `Aggregates` for one stream."""

    current: Turn | None = None
    #: In the order of their calls. It is a dict, so that a cancelled call leaves at once.
    waiting: OrderedDict[Turn, None] = field(default_factory=OrderedDict)
    #: Those of them that a function has made. Only these can overtake the first.
    overtaking: OrderedDict[Turn, None] = field(default_factory=OrderedDict)
    #: Set when a call has got no answer, until a later one gets one.
    outage: Outage | None = None

    def add(self, turn: Turn) -> None:
        self.waiting[turn] = None
        if turn.outer is not None:
            self.overtaking[turn] = None

    def remove(self, turn: Turn) -> None:
        del self.waiting[turn]
        self.overtaking.pop(turn, None)

    def pass_on(self, *, was_released: bool) -> None:
        """Give the turn, if it is free, to the first call that can have all of its turns.

        A call that leaves without having had the turn can only unblock the one that is first after it.
        """
        if self.current is None:
            candidates = chain(islice(self.waiting, 1), self.overtaking if was_released else ())
            if turn := next(filter(Turn.can_start, candidates), None):
                turn.start()


Queues = dict[str, Queue]
"""The queues of one `Aggregates`, by stream. A queue exists only while it has calls."""


class Turn:
    """One call's place in the queues of its streams. Create it in the task of that call."""

    #: Set when it gets the turn.
    reminder: Reminder

    def __init__(self, queues: Queues) -> None:
        self.queues = queues
        self.outer = enclosing_turn()
        self.step = Step.QUEUE
        #: When the call was made, and when its step began.
        self.called = trio.current_time()
        self.step_began = self.called
        self.started = trio.Event()
        #: The unfinished calls that its function has made, in any task.
        self.nested: set[Turn] = set()
        # The nested calls that the function itself awaits.
        self._awaited: list[Turn] = []
        self._task = trio.lowlevel.current_task()
        self._caller = on_behalf_of.get() or self._task

    @property
    def streams(self) -> str:
        """The names of its streams, for a message."""
        return " and ".join(map(repr, self.queues))

    def can_start(self) -> bool:
        return all(
            queue.current is None and (self.outer is not None or next(iter(queue.waiting)) is self)
            for queue in self.queues.values()
        )

    def start(self) -> None:
        self.begin(Step.READ)
        self.reminder = Reminder()
        for queue in self.queues.values():
            queue.remove(self)
            queue.current = self
        self.started.set()

    def begin(self, step: Step) -> None:
        self.step = step
        self.step_began = trio.current_time()

    @contextmanager
    def calling(self, step: Step) -> Iterator[None]:
        """Mark the calls that the block makes, and those of the tasks that it starts, as this command's."""
        self.begin(step)
        token = _deciding.set(self)
        try:
            yield
        finally:
            _deciding.reset(token)

    def add_nested(self, turn: Turn) -> None:
        self.nested.add(turn)
        if turn._caller is self._task:
            self._awaited.append(turn)

    def remove_nested(self, turn: Turn) -> None:
        self.nested.remove(turn)
        if turn._caller is self._task:
            self._awaited.remove(turn)

    def refuse_cycle(self) -> None:
        """Raise `RuntimeError` if this call would wait for itself."""
        paths: list[list[Turn]] = [[self]]
        seen = set()
        while paths:
            path = paths.pop()
            for turn in path[-1].find_blockers():
                if turn is self:
                    streams = " -> ".join(each.streams for each in path if each.step is not Step.QUEUE)
                    raise RuntimeError(
                        f"a command for stream {self.streams} cannot wait for itself: the functions for {streams} -> "
                        f"{self.streams} would each wait for the next; use load in the function, or let a listener "
                        "send the second command"
                    )
                # Each `aio` or `blocking` connection has its own thread, so another cycle may exist for a moment.
                if turn not in seen:
                    seen.add(turn)
                    paths.append([*path, turn])

    def find_blockers(self) -> list[Turn]:
        """Return the calls that surely have to end before this one can."""
        if self.step is Step.QUEUE:
            return [turn for queue in self.queues.values() if (turn := queue.current) is not None]
        return self._awaited.copy()


def enclosing_turn() -> Turn | None:
    """Return the turn of the command whose function makes this call, or has started its task."""
    return _deciding.get()


@asynccontextmanager
async def take_turn(streams: Mapping[str, Queues]) -> AsyncIterator[Turn]:
    """Wait for the turn of these streams, and keep it during the block. Raises `RuntimeError` if it could never come.

    Each stream comes with the queues of its `Aggregates`.
    """
    turn = Turn({stream: queues.setdefault(stream, Queue()) for stream, queues in streams.items()})
    for queue in turn.queues.values():
        queue.add(turn)
    try:
        if turn.outer is not None:
            turn.outer.add_nested(turn)
            turn.refuse_cycle()
        if turn.can_start():
            turn.start()
        await turn.started.wait()
        yield turn
    finally:
        if turn.outer is not None:
            turn.outer.remove_nested(turn)
        _leave(turn, streams)


def _leave(turn: Turn, streams: Mapping[str, Queues]) -> None:
    # A chain of tasks that start each other from functions would keep all its turns alive.
    turn.outer = None
    for queue in turn.queues.values():
        if queue.current is turn:
            queue.current = None
        else:
            queue.remove(turn)
    for stream, queue in turn.queues.items():
        queue.pass_on(was_released=turn.started.is_set())
        if queue.current is None and not queue.waiting:
            queues_by_stream = streams[stream]
            del queues_by_stream[stream]
