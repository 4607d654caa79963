"""Calls a user's handlers from a callback, in which the library's code already runs in the user's task or thread.

`InCallerThread` passes all calls of a batch to `call_in_turn`. A relay that is called during a run of handlers passes
its one call. The loop runs for every event and read model, so it makes as few calls of its own as possible.

Rule 1: each call of a user's function gets its own `db`, and its own copy of the context variables.
Rule 2: after a function has swallowed a cancellation, no further function is called.
"""

from collections.abc import Callable, Iterable
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from types import CoroutineType
from typing import Any, Protocol

from trio_extreme.bridge.clock import now
from trio_extreme.listeners.handlers import STOP, check_parameters
from trio_extreme.net.contexts import resume_in, run_in
from trio_extreme.reading.readers import TURN


class HandlerCallback(Protocol):
    """The members of a `Callback` that this module uses."""

    call: Any
    is_interrupted: bool
    turn_ends: float

    async def notice_swallowed_cancellation(self) -> None: ...


current_handler_run: ContextVar[HandlerCallback | None] = ContextVar("current_handler_run", default=None)
"""The callback of `Call.run_handlers` in which the library's own code runs."""


@dataclass(frozen=True, slots=True, repr=False)
class UserFunction:
    """A function that has to run in the user's task or thread."""

    function: Callable[..., Any]
    #: The name of the argument that it was given as.
    argument: str
    #: Turns each of the function's arguments into what the user gets.
    convert: Callable[[Any], Any] = lambda value: value

    def check_arguments(self, args: tuple[Any, ...]) -> None:
        """After a `TypeError`, raise a clearer error if the function cannot take these arguments."""
        if self.argument == "handle":
            # As in `Handlers`: it may have been registered after the listener checked them.
            check_parameters(self.function, "event", *["db"] * (len(args) - 1))


async def call_in_turn(calls: Iterable[tuple[Any, Any]], db: Any = None) -> Any:  # noqa: C901, PLR0912 - for speed
    """Call each function with its event, and with `db` if there is one. Return the last result, which may be STOP."""
    callback = current_handler_run.get()
    assert callback is not None
    call = callback.call
    is_blocking = call.loop is None
    variables = copy_context()
    variables.run(current_handler_run.set, None)
    own_db = None
    result = None
    for callee, event in calls:
        if not isinstance(callee, UserFunction):
            # The library's own function, which calls relays.
            if await callee(event, db) is STOP:
                return STOP
            continue
        if is_blocking:
            await call.checkpoint()
        elif now() >= callback.turn_ends:
            await _end_turn(callback)
        if db is not None:
            own_db = callee.convert(db) if own_db is None else own_db._for_next_call()  # noqa: SLF001 - not for users
        args = (event,) if db is None else (event, own_db)
        context = variables.copy()
        try:
            result = context.run(callee.function, *args)
        except TypeError:
            callee.check_arguments(args)
            raise
        if not is_blocking and type(result) is CoroutineType:
            # Most handlers never wait. For them, `run_in` would cost several times as much as this.
            try:
                request = context.run(result.send, None)
            except StopIteration as returned:
                result = returned.value
            else:
                result = await resume_in(context, result, request)
        elif not is_blocking or result is not None:
            result = await run_in(context, call.result_of, callee.function, result, callee.argument)
        if call.is_being_cancelled:
            await callback.notice_swallowed_cancellation()
        if callback.is_interrupted:
            raise call.cancellation()
        if result is STOP:
            break
    return result


async def _end_turn(callback: HandlerCallback) -> None:
    """Let the other tasks of asyncio's loop run, which handlers that do not wait never do."""
    if callback.turn_ends:
        await callback.call.checkpoint()
    callback.turn_ends = now() + TURN
