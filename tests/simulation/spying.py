"""Watching the methods of the node."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch


@contextmanager
def spy(owner: object, name: str, note: Callable[..., object]) -> Iterator[None]:
    """Call `note` with a function's arguments before the function runs, because it may lead to more events."""
    function = getattr(owner, name)

    def tell(*args: Any, **options: Any) -> Any:
        note(*args, **options)
        return function(*args, **options)

    with patch.object(owner, name, tell):
        yield
