"""How other tasks halt a running listener: for a pause, a patch or a rebuild."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from math import inf

import trio

from trio_extreme.listeners.status import ListenerState


class StopSignal:
    """Interrupts a listener between two events, or while it only waits. It never interrupts a handler."""

    def __init__(self) -> None:
        self.is_set = False
        #: The listener ends: it handles nothing more, not even events that it has received.
        self.is_final = False
        self._scopes: set[trio.CancelScope] = set()

    def set(self) -> None:
        """Finish the current event, then pause."""
        self.is_set = True
        for scope in self._scopes:
            scope.cancel()

    def set_final(self) -> None:
        """Finish the current event, then end."""
        self.is_final = True
        self.set()

    @contextmanager
    def waiting(self, deadline: float = inf) -> Iterator[trio.CancelScope]:
        """Cancel the body of this block if the signal is set."""
        with trio.CancelScope(deadline=deadline) as scope:
            self._scopes.add(scope)
            try:
                if self.is_set:
                    scope.cancel()
                yield scope
            finally:
                self._scopes.discard(scope)

    async def sleep(self, seconds: float) -> None:
        with self.waiting():
            await trio.sleep(seconds)


class Control:
    """The meeting point of a listener's own task and the tasks that want it to be idle."""

    def __init__(self, name: str, *, paused: bool) -> None:
        self.stop_signal = StopSignal()
        self.is_paused = paused
        #: With partitions, the state of the replica while it runs none.
        self.state = ListenerState.STOPPED
        #: The listener holds its name and has loaded its checkpoint.
        self.is_working = False
        #: "patched" or "rebuilt" while another task does that and the listener waits.
        self.intervention: str | None = None
        #: The task that does it.
        self.intervener: trio.lowlevel.Task | None = None
        #: That of `run`, until the listener has reported its start.
        self.task_status: trio.TaskStatus[None] | None = None
        self._name = name
        # Set while nothing is being handled and the checkpoint is stored.
        self._idle = trio.Event()
        self._idle.set()
        #: Set when a pause or an intervention may be over. The listener's task replaces it.
        self.changed = trio.Event()
        self._patch: trio.CancelScope | None = None

    # --- for other tasks

    def pause(self) -> None:
        self.is_paused = True
        self.stop_signal.set()

    def resume(self) -> None:
        self.is_paused = False
        self.changed.set()

    async def until_idle(self) -> None:
        await self._idle.wait()

    @contextmanager
    def intervening(self, intervention: str) -> Iterator[None]:
        """Let the listener finish its event, and handle no other during the block."""
        if self.intervention is not None:
            raise trio.BusyResourceError(f"listener {self._name!r} is being {self.intervention}; one at a time")
        self.intervention, self.intervener = intervention, trio.lowlevel.current_task()
        self.stop_signal.set()
        try:
            yield
        finally:
            self.intervention = self.intervener = None
            self.changed.set()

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

    def report_started(self) -> None:
        if self.task_status is not None:
            self.task_status.started()
            self.task_status = None

    def set_idle(self) -> None:
        self._idle.set()

    def set_busy(self) -> None:
        if self._idle.is_set():
            self._idle = trio.Event()
        self.stop_signal.is_set = False

    async def until_changed(self) -> None:
        self.changed = trio.Event()
        await self.changed.wait()

    async def stop_working(self) -> None:
        """End a patch, and wait for that even if this is cancelled."""
        self.is_working = False
        self._idle.set()
        while self._patch is not None:
            self._patch.cancel()
            with trio.CancelScope(shield=True):
                await self.until_changed()
