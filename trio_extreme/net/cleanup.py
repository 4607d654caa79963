"""Keeps Ctrl-C from interrupting a cleanup.

A shield stops only cancellations. Trio still raises `KeyboardInterrupt` at any wait of the main task, and the main task
runs the cleanup of each block that it has entered. So each shielded wait in a user's task follows one of two rules:

Rule 1: if the wait can be cut short, as for a connection's last frames, the work after it is in a `finally`.
Rule 2: if the wait has to finish, as for closing a file, its function has the decorator `defers_ctrl_c`.
"""

from collections.abc import Awaitable, Callable, Coroutine
from functools import partial, wraps
from typing import Any

from trio.lowlevel import current_root_task, current_task, enable_ki_protection

from trio_extreme.net.nursery import open_plain_nursery


def defers_ctrl_c[**P](cleanup: Callable[P, Awaitable[None]]) -> Callable[P, Coroutine[Any, Any, None]]:
    """Raise a `KeyboardInterrupt` that arrives during `cleanup` only after that function has ended.

    The function must shield itself and end soon. It may run in another task than its caller.
    """
    protected = enable_ki_protection(cleanup)

    @wraps(cleanup)
    @enable_ki_protection
    async def deferring(*args: P.args, **options: P.kwargs) -> None:  # noqa: ASYNC910 - the cleanup waits
        if _may_be_main_task():
            # The end of a nursery waits for its tasks, even after Ctrl-C.
            async with open_plain_nursery() as nursery:
                nursery.start_soon(partial(protected, *args, **options))
        else:
            await protected(*args, **options)

    return deferring


def _may_be_main_task() -> bool:
    """Return True for the main task, and for system tasks, which have the same parent."""
    nursery = current_task().parent_nursery
    return nursery is not None and nursery.parent_task is current_root_task()
