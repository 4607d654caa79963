"""Running a coroutine with other context variables than those of its task."""

import types
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from typing import Any


@types.coroutine
def run_in[*Ts, T](
    context: Context, function: Callable[[*Ts], Coroutine[Any, Any, T]], *args: *Ts
) -> Generator[Any, Any, T]:
    """Await a function in this context, and in the current task, on Trio or asyncio."""
    coroutine = function(*args)
    step: Callable[[Any], Any] = coroutine.send
    message = None
    while True:
        try:
            request = context.run(step, message)
        except StopIteration as returned:
            return returned.value  # type: ignore[no-any-return]
        finally:
            # An error and this frame would keep each other alive.
            del message
        try:
            step = coroutine.send
            message = yield request
        except GeneratorExit:
            # The garbage collector may have closed the coroutine already, and `throw` would then raise another error.
            context.run(coroutine.close)
            raise
        except BaseException as error:  # noqa: ASYNC103, BLE001 - the coroutine raises it
            step = coroutine.throw
            message = error
