"""Checkpoints in memory."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager

import trio

from trio_extreme.checkpoints.base import Checkpoints


class MemoryCheckpoints(Checkpoints):
    """A checkpoint store in memory, for tests and for listeners that always start from the beginning.

    The checkpoints are lost when the process exits.
    """

    def __init__(self) -> None:
        self._texts: dict[str, str] = {}
        # The functions of `_following`, by name.
        self._newer: dict[str, Callable[[], str | None]] = {}

    def __getstate__(self) -> dict[str, object]:
        # The functions belong to running listeners, so a copy or a pickle gets their results.
        state = {**vars(self), "_texts": self._all_newest()}
        del state["_newer"]
        return state

    def __setstate__(self, state: dict[str, object]) -> None:
        vars(self).update(state, _newer={})

    def __repr__(self) -> str:
        return f"<MemoryCheckpoints of {len(self._texts)} names>"

    async def load(self, name: str) -> str | None:
        """Return the checkpoint text last stored under `name`, or None."""
        await trio.lowlevel.checkpoint()
        return self._newest(name)

    async def _load_all(self, name: str) -> dict[str, str]:  # noqa: ARG002 - it has all
        await trio.lowlevel.checkpoint()
        return self._all_newest()

    async def store(self, name: str, checkpoint: str) -> None:
        """Store `checkpoint` under `name`, in memory."""
        # Listeners store after each event and let other tasks run by themselves.
        await trio.lowlevel.checkpoint_if_cancelled()
        self._texts[name] = checkpoint

    @contextmanager
    def _following(self, name: str, newer: Callable[[], str | None]) -> Iterator[None]:
        """During the block, count what a function returns as stored, unless that is None. Store it at the end."""
        self._newer[name] = newer
        try:
            yield
        finally:
            if (text := newer()) is not None:
                self._texts[name] = text
            del self._newer[name]

    def _newest(self, name: str) -> str | None:
        newer = self._newer.get(name)
        return (newer() if newer else None) or self._texts.get(name)

    def _all_newest(self) -> dict[str, str]:
        return {name: text for name in [*self._newer, *self._texts] if (text := self._newest(name)) is not None}

    def stand_by(self, name: str) -> AbstractAsyncContextManager[Callable[[], Awaitable[bool]]]:
        """Return a context manager with which a standby waits for other listeners that use this store object."""
        return self._stand_by(name)
