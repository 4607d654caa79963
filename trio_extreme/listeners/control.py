"""How other tasks halt a running listener: for a pause, a patch or a rebuild."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import trio

from trio_extreme.listeners.delivery import Brake


class Control:
    """The meeting point of a listener's own task and the tasks that want it to be idle."""

    def __init__(self, name: str, *, paused: bool) -> None:
        self.brake = Brake()
        self.is_paused = paused
        #: The listener holds its name and has loaded its checkpoint.
        self.is_working = False
        #: "patched" or "rebuilt" while another task does that and the listener waits.
        self.intervention: str | None = None
        #: The task that does it.
        self.intervener: trio.lowlevel.Task | None = None
        self._name = name
        # Set while nothing is being handled and the checkpoint is stored.
        self._idle = trio.Event()
        self._idle.set()
        # Set when a pause or an intervention may be over.
        self._changed = trio.Event()
        self._patch: trio.CancelScope | None = None

    # --- for other tasks

    def pause(self) -> None:
        self.is_paused = True
        self.brake.pull()

    def resume(self) -> None:
        self.is_paused = False
        self._changed.set()

    async def until_idle(self) -> None:
        await self._idle.wait()

    @contextmanager
    def intervening(self, intervention: str) -> Iterator[None]:
        """Let the listener finish its event, and handle no other during the block."""
        if self.intervention is not None:
            raise trio.BusyResourceError(f"listener {self._name!r} is being {self.intervention}; one at a time")
        self.intervention, self.intervener = intervention, trio.lowlevel.current_task()
        self.brake.pull()
        try:
            yield
        finally:
            self.intervention = self.intervener = None
            self._changed.set()

    @contextmanager
    def patching(self) -> Iterator[None]:
        """Intervene with the listener's own connection to its store. The block is cancelled before that is closed."""
        with self.intervening("patched"), trio.CancelScope() as scope:
            self._patch = scope
            try:
                yield
            finally:
                self._patch = None

    # --- for the listener's task

    def set_idle(self) -> None:
        self._idle.set()

    def set_busy(self) -> None:
        if self._idle.is_set():
            self._idle = trio.Event()
        self.brake.pulled = False

    async def until_changed(self) -> None:
        self._changed = trio.Event()
        await self._changed.wait()

    async def stop_working(self) -> None:
        """End a patch, and wait for that even if this is cancelled."""
        self.is_working = False
        self._idle.set()
        while self._patch is not None:
            self._patch.cancel()
            with trio.CancelScope(shield=True):
                await self.until_changed()
