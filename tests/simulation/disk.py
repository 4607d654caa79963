"""A slow disk, by the simulation's clock.

A commit takes a random time, so that a node is stopped or killed with events that are not on the disk yet. The file is
deleted at the end, so nothing waits for the real disk.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import trio

from trio_extreme.embedded import run_inline
from trio_extreme.embedded.storage.sqlite_storage import SqliteStorage

_IN_MEMORY = Path("/dev/shm")  # noqa: S108 - where there is one it is faster

_QUICK = 0.001
"""Seconds that a commit takes at most in the calm."""


class Disk:
    """Replace the node's `run_sync`."""

    def __init__(self, random: Random, calm_at: float) -> None:
        self._random = random
        self._calm_at = calm_at
        self._slowness = random.choice((_QUICK, 0.01, 0.3))

    async def __call__(self, function: Callable[..., Any], /, *args: Any) -> Any:
        if function is SqliteStorage:
            opened = await run_inline(function, *args)
            opened._writer._db.execute("PRAGMA synchronous = OFF")
            return opened
        # A reader of small pages waits whenever others write, which takes time.
        is_calm = trio.current_time() >= self._calm_at
        await trio.sleep(self._random.uniform(0, _QUICK if is_calm else self._slowness))
        return await run_inline(function, *args)


@contextmanager
def file() -> Iterator[Path]:
    """Provide a folder for the node's file during a run."""
    with TemporaryDirectory(dir=_IN_MEMORY if _IN_MEMORY.is_dir() else None) as folder:
        yield Path(folder) / "node.db"
