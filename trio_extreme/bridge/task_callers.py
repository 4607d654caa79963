"""Detects whether an asyncio task was cancelled while it worked on an event of a persistent subscription.

`auto_ack.py` asks through the `Caller` interface, because such an event must be retried, not acked. A timeout that the
program catches leaves no trace on the task. So the task's `cancel` method is replaced with one that counts its calls.
The original must be restored when the last subscription stops watching the task.
"""

from __future__ import annotations

import asyncio
from types import FrameType
from typing import Any
from weakref import WeakSet

from trio_extreme.bridge.callers import Caller


class _CountingCancel:
    """Replaces the `cancel` of one task, and counts. An expired `asyncio.timeout` leaves no other trace."""

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self.count = 0
        self.watchers: WeakSet[TaskCaller] = WeakSet()
        self.replaced = task.cancel

    def __call__(self, msg: Any = None) -> bool:
        self.count += 1
        return self.replaced(msg)


class TaskCaller(Caller):
    """An asyncio task."""

    key: asyncio.Task[Any]

    def __init__(self, frame: FrameType | None) -> None:
        super().__init__(frame)
        self.frame = getattr(self.key.get_coro(), "cr_frame", frame)

    current = staticmethod(asyncio.current_task)

    def interruptions(self) -> object:
        cancel: object = self.key.cancel
        if not isinstance(cancel, _CountingCancel):
            try:
                cancel = _CountingCancel(self.key)
                self.key.cancel = cancel  # type: ignore[method-assign]
            except AttributeError:
                # Without a count, the work always counts as interrupted.
                return object()
        cancel.watchers.add(self)
        return cancel, cancel.count

    def stop_watching(self) -> None:
        cancel: object = self.key.cancel
        if isinstance(cancel, _CountingCancel):
            cancel.watchers.discard(self)
            if cancel.watchers:
                return
            del self.key.cancel
            if self.key.cancel != cancel.replaced:
                # Another library had replaced it before.
                self.key.cancel = cancel.replaced  # type: ignore[method-assign]

    @property
    def has_ended(self) -> bool:
        return self.key.done()

    @property
    def has_returned(self) -> bool:
        return self.key.done() and not self.key.cancelled() and self.key.exception() is None
