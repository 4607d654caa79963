"""Handlers, and the policies for their errors."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from dis import get_instructions
from enum import Enum
from inspect import isasyncgenfunction, iscoroutinefunction, isfunction, isgeneratorfunction, ismethod, signature
from itertools import pairwise
from typing import Any, Final, TypeAlias, TypeVar, cast

from trio_extreme.errors import InvalidArgument, refuse
from trio_extreme.listeners.sqlite_checkpoints import SqliteTransaction
from trio_extreme.model.events import Event
from trio_extreme.model.values import check_integer
from trio_extreme.operations import validation

Handler: TypeAlias = Callable[[Any], Awaitable[object]] | Callable[[Any, SqliteTransaction], Awaitable[object]]
"""`handle(event)`, or `handle(event, db)` with `SqliteCheckpoints`. With `batch=` it gets a list of events."""

H = TypeVar("H", bound=Callable[..., Awaitable[object]])


class Sign(Enum):
    """A special value that a handler can return."""

    STOP = "stop"


STOP: Final = Sign.STOP
"""A handler returns this to end its listener. Its event, or list of events, counts as not handled."""


class Handlers:
    """A handler that calls a function for each event type: `@handlers.on("PersonCreated")`.

    Events of other types count as handled, unless there is an `@handlers.otherwise`.
    """

    def __init__(self) -> None:
        self._by_type: dict[str, Callable[..., Awaitable[object]]] = {}
        self._otherwise: Callable[..., Awaitable[object]] = _ignore

    def __repr__(self) -> str:
        return f"<Handlers of {', '.join(self._by_type) or 'nothing'}>"

    def on(self, *types: str) -> Callable[[H], H]:
        """Return a decorator that registers a function for these event types. Each type has one handler."""
        for type_ in types:
            if type_ in self._by_type:
                raise InvalidArgument(f"type {type_!r} has a handler already; call one handler from the other")
        if not types:
            msg = 'name at least one event type: @handlers.on("PersonCreated"), or use @handlers.otherwise for the rest'
            raise InvalidArgument(msg)

        def register(handler: H) -> H:
            check_handler(handler, "handler")
            self._by_type.update(dict.fromkeys(types, handler))
            return handler

        return register

    def otherwise(self, handler: H) -> H:
        """Register a function for events of all other types. It is a decorator."""
        check_handler(handler, "handler")
        self._otherwise = handler
        return handler

    def __call__(self, event: Event, *more: Any) -> Awaitable[object]:
        """Handle one event."""
        return self._by_type.get(event.type, self._otherwise)(event, *more)


def check_parameters(handler: Callable[..., object], *names: str) -> None:
    """Raise `InvalidArgument` unless a handler accepts one positional argument for each name."""
    try:
        signature(handler, follow_wrapped=False).bind(*names)
    except TypeError as error:
        msg = f"handle must take ({', '.join(names)}) with this checkpoint store; {handler!r} does not: {error}"
        raise InvalidArgument(msg) from None
    except ValueError:
        # Some built-in callables have no signature.
        return


def check_handler(handler: Callable[..., object], argument: str = "handle") -> None:
    """Raise `InvalidArgument` for a handler that cannot be awaited.

    A plain function may return an awaitable, as a lambda that calls a coroutine function does. It is refused if each of
    its `return` statements returns a constant, or if it has none.
    """
    function = getattr(handler, "func", handler)
    problem = None if callable(handler) else "is not callable"
    if isgeneratorfunction(function) or isasyncgenfunction(function):
        problem = "is a generator function"
    elif (isfunction(function) or ismethod(function)) and not iscoroutinefunction(function):
        instructions = [instruction.opname for instruction in get_instructions(function)]
        returned = {before for before, opname in pairwise(instructions) if opname == "RETURN_VALUE"}
        if returned <= {"LOAD_CONST"}:
            problem = "is a plain function: write async def"
    if problem is not None:
        raise InvalidArgument(f"{argument} must be a coroutine function; {handler!r} {problem}")


async def _ignore(*_: object) -> None:  # noqa: ASYNC910 - the listener lets other tasks run
    """Handle an event by doing nothing."""


@dataclass(frozen=True, slots=True)
class Skip:
    """Skip the event and continue with the next. This is logged as an ERROR, and `status` keeps the error."""


@dataclass(frozen=True, slots=True)
class Stop:
    """End the listener without an error: `run` returns, and the next run starts with the same event."""


@dataclass(frozen=True, slots=True)
class Park:
    """Append a link to the event to `stream` and continue with the next.

    The link's metadata is JSON with the fields `listener`, `error` (its type) and `reason` (its text, which may quote
    the event's data).
    """

    stream: str

    def __post_init__(self) -> None:
        validation.check_stream(self.stream)


@dataclass(frozen=True, slots=True)
class Retry:
    """Call the handler again up to `times` times, then do what `then` says. None raises the error.

    The delay is `backoff` seconds before the first retry and doubles each time, up to `max_backoff`.
    """

    times: int = 3
    backoff: float = 0.1
    max_backoff: float = 30.0
    then: Skip | Stop | Park | None = None

    def __post_init__(self) -> None:
        check_integer("times", self.times, 1, wanted="1 or more")
        for policy in (Skip, Stop):
            # Released programs may pass the class.
            if cast("object", self.then) is policy:
                object.__setattr__(self, "then", policy())
        if not isinstance(self.then, Skip | Stop | Park | None):
            refuse("then", "Skip(), Park(…), Stop() or None", self.then)
        if not 0 <= self.backoff <= self.max_backoff:
            refuse("backoff", f"between 0 and max_backoff ({self.max_backoff!r} seconds)", self.backoff)

    def delay(self, attempt: int) -> float:
        """Return how many seconds to wait before this retry. The first retry is number 0."""
        return min(self.max_backoff, self.backoff * 2.0 ** min(attempt, 60))


OnError: TypeAlias = Retry | Skip | Stop | Park | None
"""The policy for an event whose handler raised an exception. None ends the listener with that exception."""
