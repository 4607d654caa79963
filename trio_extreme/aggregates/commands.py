"""Commands: load the state of a stream, decide, and append at the number that was read.

Rule 1: every decision ends with an append at that number, even one that refuses or has no events. Only the leader's
answer to it proves that the state was current.
Rule 2: an append without an answer is sent again as it is. The function runs again only after the leader has refused.
Rule 3: every attempt first looks for the events of its command. One that is still on its way expects a number, so at
most one of the two is written.
Rule 4: a wait for the server ends after `operation_timeout`. Any other wait is reported after a minute.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from inspect import isawaitable, iscoroutinefunction
from typing import Generic, TypeVar
from uuid import UUID, uuid4

from trio_extreme.aggregates.appending import Conflict, append_at
from trio_extreme.aggregates.cache import Cache
from trio_extreme.aggregates.conflicts import Conflicts
from trio_extreme.aggregates.event_types import EventTypes
from trio_extreme.aggregates.history import History
from trio_extreme.aggregates.ids import command_key, with_ids
from trio_extreme.aggregates.loading import catch_up
from trio_extreme.aggregates.outages import note_outage, wait_out
from trio_extreme.aggregates.stalls import StallWatch
from trio_extreme.aggregates.turns import Step, Turn, Turns, enclosing_turn
from trio_extreme.client import validation
from trio_extreme.client.connection import Connection
from trio_extreme.errors import InvalidArgument, WrongExpectedVersion, refuse
from trio_extreme.model.bodies import from_json
from trio_extreme.model.body_checks import is_body
from trio_extreme.model.values import (
    ANY,
    NO_STREAM,
    STREAM_EXISTS,
    WriteResult,
    check_expected,
    check_integer,
    utf8_size,
)
from trio_extreme.operations.base import NO_ANSWER

S = TypeVar("S")
E = TypeVar("E")


@dataclass(frozen=True, slots=True)
class Decision(WriteResult, Generic[S, E]):
    """The result of a command. It is the `WriteResult` of its events, so `Listener.reached` takes it.

    If the command was carried out before, `events`, `first` and `last` are those of that time, while `state` and
    `number` include what has happened since. `position` is None then, and for a decision without events.
    """

    #: The state of the stream with these events.
    state: S = field(repr=False)
    #: The number of the last event in `state`, as `Aggregates.load` returns it.
    number: int
    #: The bodies of the command's events.
    events: tuple[E, ...] = field(repr=False)


class Aggregates(Generic[S, E]):
    """Runs commands for streams of one kind, such as accounts. Make one for each kind, and share it among tasks.

    - `types`: the classes of the events
    - `initial`: returns the state of a stream without events. `copy.deepcopy` must be able to copy states
    - `evolve`: `evolve(state, event)` returns the state after an event. It may change the one that it gets
    - `cache_size`: keep the states of the streams that were used last, as long as these have at most this many events
      in all. A command for such a stream needs two short reads. An event takes about 150 bytes, besides the state
    - `whole_history`: with False, a stream whose beginning is truncated, expired or soft-deleted gets the state of the
      events that are left, instead of raising `HistoryIncomplete`
    """

    def __init__(
        self,
        conn: Connection,
        types: EventTypes[E],
        *,
        initial: Callable[[], S],
        evolve: Callable[[S, E], S],
        cache_size: int = 0,
        whole_history: bool = True,
    ) -> None:
        validation.check_connection(conn, "Aggregates")
        validation.check_type("types", types, EventTypes)
        for argument, function in (("initial", initial), ("evolve", evolve)):
            if not callable(function) or iscoroutinefunction(function):
                refuse(argument, "a plain function that returns a state", function)
        self._conn = conn
        self._types = types
        self._initial = initial
        self._evolve = evolve
        self._whole_history = whole_history
        self._cache: Cache[S, E] = Cache(check_integer("cache_size", cache_size, 0))
        self._turns = Turns()
        self._watch = StallWatch(self._turns)

    async def load(self, stream: str) -> tuple[S, int]:
        """Return the state of a stream and the number of its last event, which is NO_STREAM for a new stream.

        It waits for earlier commands of this object for the stream, except in the function of a command and in tasks
        that such a function has started. It stores nothing. So, like any read, it may lag on a follower or during an
        election. Raises `HistoryIncomplete`, `StreamDeleted`, and the errors of `EventTypes.decode` and of a read.
        """
        if validation.check_stream(stream) in self._turns.queues and enclosing_turn() is not None:
            # The command that has the turn may be waiting for this one. It also has the cached history.
            return await self._read(self._new_history(stream))
        async with self._turn(stream, only_reads=True) as (_, history):
            return await self._read(history)

    async def decide(
        self,
        stream: str,
        function: Callable[[S], Iterable[E] | Awaitable[Iterable[E]]],
        *,
        id: str | UUID | None = None,
        expected: int = ANY,
        metadata: object = None,
    ) -> Decision[S, E]:
        """Call `function` with the state of a stream, and append the events that it returns to exactly that state.

        The function may be async. It refuses by raising an exception, which is raised here once the leader has
        confirmed the state. If others append meanwhile, it is called again, so it should have no side effects.

        - `id`: a command with the same id counts once in this stream, as long as its events can be read. A repeat
          returns these events without calling the function. A command that has stored none is decided again
        - `expected`: the number that your user saw, NO_STREAM or STREAM_EXISTS. If it does not match, this raises
          `WrongExpectedVersion`, unless the command is a repeat
        - `metadata`: a JSON value that each event gets

        Raises `TooManyConflicts` after twenty attempts, `OperationTimedOut` if the node lags behind the leader for
        `operation_timeout`, and the errors of `load`, `EventTypes.encode` and `Connection.append`. In the function of
        another command, it raises `RuntimeError` if the two would wait for each other. After `OutcomeUnknown`, and if
        you cancel it, the events may have been written or may still be: call it again with the same `id`.
        """
        key = command_key(validation.check_stream(stream), _check_id(id))
        check_expected(expected)
        if not callable(function):
            refuse("function", "a function that takes the state and returns events", type(function))
        async with self._turn(stream, only_reads=False) as (turn, history):
            conflicts = Conflicts(self._conn, turn, history)
            await catch_up(self._conn, history)
            while key not in history.commands:
                try:
                    _check_version(history, expected)
                    with turn.deciding():
                        bodies = await _call(function, history.state_after())
                except NO_ANSWER:
                    # This is no refusal, and a confirmation would wait for the absent server once more.
                    raise
                except Exception:
                    turn.begin(Step.APPEND)
                    confirmation = await append_at(self._conn, stream, history.number, ())  # noqa: ASYNC120 - an unconfirmed refusal must not count
                    if not isinstance(confirmation, Conflict):
                        raise
                    conflict = confirmation
                else:
                    turn.begin(Step.APPEND)
                    outcome = await self._store(history, bodies, key, metadata)
                    if not isinstance(outcome, Conflict):
                        return outcome
                    conflict = outcome
                await conflicts.resolve(conflict)
            turn.begin(Step.READ)
            return await self._recall(history, *history.commands[key])

    @asynccontextmanager
    async def _turn(self, stream: str, *, only_reads: bool) -> AsyncIterator[tuple[Turn, History[S, E]]]:
        """Wait for the stream's turn, and yield it with the cached history or an empty one."""
        self._watch.start(self._conn)
        async with self._turns.take(stream) as turn:
            if (outage := turn.queue.outage) and not (only_reads and outage.spares_reads):
                await wait_out(self._conn, turn, outage)
            history = self._cache.take(stream) or self._new_history(stream)
            try:
                yield turn, history
            except NO_ANSWER as error:
                note_outage(self._conn, turn, error)
                raise
            finally:
                self._cache.put(history)

    def _new_history(self, stream: str) -> History[S, E]:
        return History(stream, self._types, self._initial, self._evolve, whole=self._whole_history)

    async def _read(self, history: History[S, E]) -> tuple[S, int]:
        await catch_up(self._conn, history)
        return history.state_after(), history.number

    async def _recall(self, history: History[S, E], first: int, last: int) -> Decision[S, E]:
        """Return the result of a command that has written these events."""
        reader = self._conn.read_stream(
            history.stream, start=first, count=last - first + 1, missing_ok=True, resolve_links=False
        )
        bodies = [self._types.decode(event) async for event in reader if event.number <= last]
        events = tuple(body for body in bodies if body is not None)
        return Decision(first, last, None, history.state_after(), history.number, events)

    async def _store(
        self, history: History[S, E], bodies: tuple[E, ...], key: bytes, metadata: object
    ) -> Decision[S, E] | Conflict:
        """Append the events of a decision. Return its result, or the conflict if the stream has changed."""
        events = [self._types.encode(body, metadata) for body in bodies]
        # Before the append: an event that `evolve` fails at would stop every later command.
        state = history.state_after(from_json(type(body), new.data) for body, new in zip(bodies, events, strict=True))
        written = await append_at(self._conn, history.stream, history.number, with_ids(events, key))
        if isinstance(written, Conflict):
            return written
        # No listener ever gets to the position of an empty append.
        return Decision(written.first, written.last, written.position if events else None, state, written.last, bodies)


def _check_id(id: object) -> str:
    """Return the text of a command's id, or a random one."""
    if not isinstance(id, str | UUID | None) or id == "":
        refuse("id", "a non-empty string or a uuid.UUID", id)
    text = str(uuid4() if id is None else id)
    utf8_size("id", text)
    return text


def _check_version(history: History[S, E], expected: int) -> None:
    exists = history.ends is not None
    if expected not in (ANY, history.number, STREAM_EXISTS if exists else NO_STREAM):
        raise WrongExpectedVersion(history.stream, expected, history.number)


async def _call(function: Callable[[S], Iterable[E] | Awaitable[Iterable[E]]], state: S) -> tuple[E, ...]:
    """Return the events of a plain or async function."""
    result = function(state)
    events = await result if isawaitable(result) else result
    # A pydantic model can be iterated too.
    if not isinstance(events, Iterable) or is_body(events):
        msg = f"function must return a list of events, which may be empty, not {type(events).__name__}"
        raise InvalidArgument(msg)
    return tuple(events)  # noqa: ASYNC910 - an append follows
