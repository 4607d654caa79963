"""Keeps passwords and tokens out of error reports. Trackers such as Sentry send the local variables of each frame.

Rule 1: a variable holds a secret only inside an object whose `repr` hides it, such as `Secret`, `Credentials` or
`Settings`. A tuple, a list or a mapping does not count, because reports show their items.
Rule 2: code that parses, checks or writes a secret needs its text, as do the libraries that it calls. Such code runs
under `clears_locals` or `clearing_locals`.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import wraps
from typing import Any, cast


@dataclass(frozen=True, slots=True)
class Secret[T]:
    """A value that is or contains a secret. A subclass of `str` would be sent by a tracker that skips its `repr`."""

    value: T

    def __repr__(self) -> str:
        return "<secret>"


def hide(value: object) -> Any:
    """Return a `Secret`, unless this is one. The result has no type, so that it can replace a public argument."""
    return value if isinstance(value, Secret) else Secret(value)


def reveal[T](value: T | Secret[T]) -> T:
    """Return the value of a `Secret`, and anything else unchanged."""
    return value.value if isinstance(value, Secret) else value  # pyright: ignore[reportReturnType]


def clears_locals[F: Callable[..., Any]](function: F) -> F:
    """Apply `clearing_locals` to all calls of a plain function, so that its own arguments are cleared too."""

    @wraps(function)
    def call(*args: Any, **options: Any) -> Any:
        with clearing_locals():
            try:
                return function(*args, **options)
            finally:
                # This frame is still running, so it cannot be cleared.
                del args, options

    return cast("F", call)


@contextmanager
def clearing_locals() -> Iterator[None]:
    """If the block raises, clear the variables of the functions that it has called. The traceback keeps every line."""
    # An error that the caller is handling becomes the context, but its frames are not ours.
    seen = {id(sys.exception())}
    try:
        yield
    except BaseException as error:
        _clear(error, seen)
        raise


def _clear(error: BaseException | None, seen: set[int]) -> None:
    if error is None or id(error) in seen:
        return
    seen.add(id(error))
    # Not `traceback.clear_frames`, because importing that module would slow down `--help`.
    entry = error.__traceback__
    while entry is not None:
        # A running or suspended frame cannot be cleared.
        with suppress(RuntimeError):
            entry.tb_frame.clear()
        entry = entry.tb_next
    # Trio creates a cancellation in the task that cancels, so its context is an error of that task.
    if isinstance(error, Exception | SystemExit | BaseExceptionGroup):
        members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        for other in (error.__cause__, error.__context__, *members):
            _clear(other, seen)
