"""The list of all planted bugs, and how one is planted."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

BUGS: dict[str, Callable[[], AbstractContextManager[None]]] = {}

WITH_A_FILE = ("answered_before_the_commit",)
"""Bugs that show only if the node keeps its log in a file."""


def planted(name: str) -> AbstractContextManager[None]:
    """Return a context manager that plants the bug. An empty name plants none."""
    return BUGS[name]() if name else nullcontext()


def bug(function: Callable[[], Iterator[None]]) -> Callable[[], AbstractContextManager[None]]:
    """Register a generator function as a planted bug."""
    manager = contextmanager(function)
    BUGS[function.__name__] = manager
    return manager
