"""The check that an object is used in the `trio.run` that it belongs to."""

from contextvars import ContextVar

from trio.lowlevel import Task, TrioToken, current_trio_token

on_behalf_of: ContextVar[Task | None] = ContextVar("on_behalf_of", default=None)
"""In a call that a user's function makes from another thread: the task that waits for that function."""


def check_run(owner: TrioToken | None) -> None:
    """Raise `RuntimeError` outside the run that has this token. With None, any run will do.

    Tasks of two runs cannot wake each other, so a call from another one would damage both.
    """
    try:
        if owner is None or current_trio_token() is owner:
            return
    except RuntimeError:
        pass
    raise RuntimeError(
        "this connection belongs to the trio.run that opened it, and was used outside of that: open it with "
        "trio_extreme.blocking to use it from any thread, or with trio_extreme.aio under asyncio"
    )
