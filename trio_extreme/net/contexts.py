"""Running a coroutine with other context variables than those of its task."""

import types
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from typing import Any

from trio.lowlevel import current_task, in_trio_task


async def run_in[*Ts, T](context: Context, function: Callable[[*Ts], Coroutine[Any, Any, T]], *args: *Ts) -> T:
    """Await a function in this context, and in the current task, on Trio or asyncio."""
    coroutine = function(*args)
    try:
        request = context.run(coroutine.send, None)
    except StopIteration as returned:
        # `StopIteration.value` is the coroutine's result, but has no type.
        return returned.value  # type: ignore[no-any-return]  # noqa: ASYNC910 - the function decides whether it waits
    return await resume_in(context, coroutine, request)


@types.coroutine
def resume_in[T](context: Context, coroutine: Coroutine[Any, Any, T], request: object) -> Generator[Any, Any, T]:
    """Run the rest of a coroutine in this context, beginning with the wait that its first step has asked for.

    Code that runs for each event takes the first step itself, because most handlers never wait.
    """
    task = current_task() if in_trio_task() else None
    original = None if task is None else task.context
    step: Callable[[Any], Any]
    while True:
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
        try:
            # `trio.from_thread.run` lends the task the context of its thread, which must stay in effect.
            request = context.run(step, message) if task is None or task.context is original else step(message)
        except StopIteration as returned:
            return returned.value  # type: ignore[no-any-return]
        finally:
            # An error and this frame would keep each other alive.
            del message
