"""The list of all planted bugs, and how one is planted."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TypeAlias

Bug: TypeAlias = Callable[[], AbstractContextManager[None]]

BUGS: dict[str, Bug] = {}

KINDS: dict[str, str] = {}
"""The kind of day that each bug needs: "persist", "grpc", or "" for a plain one."""


def planted(name: str) -> AbstractContextManager[None]:
    """Return a context manager that plants the bug. An empty name plants none."""
    return BUGS[name]() if name else nullcontext()


def bug_of(kind: str) -> Callable[[Callable[[], Iterator[None]]], Bug]:
    """Return a decorator that registers a generator function as a planted bug for this kind of day."""

    def register(function: Callable[[], Iterator[None]]) -> Bug:
        KINDS[function.__name__] = kind
        manager = BUGS[function.__name__] = contextmanager(function)
        return manager

    return register


bug = bug_of("")
