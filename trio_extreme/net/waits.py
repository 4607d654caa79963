"""A register of the waits of a program, which the command line reports.

Parts that wait register a function that describes their wait. Nothing calls it, and nothing is kept, unless a
surrounding task has entered `collect_waits`.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import NamedTuple


class Wait(NamedTuple):
    """One wait. It lasts as long as `subject` is the same object."""

    subject: object
    #: The words after "waiting for".
    text: str


type Describe = Callable[[], Wait | None]
"""Returns the present wait of its owner, or None if that is idle."""

_collected: ContextVar[list[Describe] | None] = ContextVar("trio_extreme.waits", default=None)


@contextmanager
def collect_waits() -> Iterator[list[Describe]]:
    """Yield the functions that are registered by this task and those that it starts, always oldest first."""
    collected: list[Describe] = []
    token = _collected.set(collected)
    try:
        yield collected
    finally:
        _collected.reset(token)


@contextmanager
def describing_waits(describe: Describe) -> Iterator[None]:
    """Register a function for the length of a block."""
    collected = _collected.get()
    if collected is None:
        yield
        return
    collected.append(describe)
    try:
        yield
    finally:
        collected.remove(describe)


def waiting_for(text: str) -> AbstractContextManager[None]:
    """Register a whole block as one wait."""
    wait = Wait(object(), text)
    return describing_waits(lambda: wait)
