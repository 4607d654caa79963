"""The requests with which other tasks halt a listener: a pause, a patch or a rebuild. They outlast its runs."""

from collections.abc import Iterator
from contextlib import contextmanager

import trio

from trio_extreme.net.cleanup import defers_ctrl_c


class Control:
    """The open requests of one listener. The task that makes a request also sets the stop signal of the run."""

    def __init__(self, name: str, *, paused: bool) -> None:
        self.is_paused = paused
        #: "patched" or "rebuilt" while another task does that and the listener waits.
        self.intervention: str | None = None
        #: The task that patches or rebuilds.
        self.intervener: trio.lowlevel.Task | None = None
        self._name = name
        self._changed = trio.Event()
        self._patch: trio.CancelScope | None = None

    @property
    def is_halting(self) -> bool:
        return self.is_paused or self.intervention is not None

    # --- for other tasks

    def pause(self) -> None:
        self.is_paused = True

    def resume(self) -> None:
        self.is_paused = False
        self.note_change()

    @contextmanager
    def intervening(self, intervention: str) -> Iterator[None]:
        """Ask the listener to halt during the block. Unless it is `patching`, partitions wait for locked rows."""
        if self.intervention is not None:
            raise trio.BusyResourceError(f"listener {self._name!r} is being {self.intervention}; one at a time")
        self.intervention = intervention
        self.intervener = trio.lowlevel.current_task()
        try:
            yield
        finally:
            self.intervention = None
            self.intervener = None
            self.note_change()

    @contextmanager
    def patching(self) -> Iterator[None]:
        """Intervene on the listener's own connection to its store. `end_patch` cancels the block."""
        with self.intervening("patched"), trio.CancelScope() as scope:
            self._patch = scope
            try:
                yield
            finally:
                self._patch = None

    def note_change(self) -> None:
        """Make the listener's task look at the requests again."""
        self._changed.set()

    # --- for the listener's task

    def take_change(self) -> bool:
        """Return whether a change was noted since the last call."""
        has_changed = self._changed.is_set()
        self._changed = trio.Event()
        return has_changed

    async def until_changed(self) -> None:
        """Wait until a change is noted, unless one was noted since the last `take_change`."""
        await self._changed.wait()

    @defers_ctrl_c
    async def end_patch(self) -> None:
        """Cancel a patch before its connection is closed. Wait for its end, even if this call is cancelled."""
        while self._patch is not None:
            self._patch.cancel()
            self.take_change()
            with trio.CancelScope(shield=True):
                await self.until_changed()
