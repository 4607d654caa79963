"""Tracks the asyncio tasks or threads that iterate over a persistent subscription, to decide about their events.

`auto_ack.py` must not ack an event if the caller that took it was interrupted. And if the subscription's block ends
with an error, the subscription must know which caller failed, and so which events caused the error. `sources.py` keeps
one `Callers` for each subscription. `task_callers.py` and `thread_callers.py` implement `Caller`.

This extends `reading/persistent_takers.py`, which does the same for Trio tasks. Unlike Trio, asyncio and threading do
not list the children of a task or thread. So an event is certain to be at fault only if no other task could be.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Container, Hashable
from types import FrameType
from typing import Any

from trio_extreme.reading.persistent_takers import Taker, Takers, frames_of


class Caller(Taker, ABC):
    """A task or a thread that iterates over a subscription. Create it there, with the frame that asks."""

    def __init__(self, frame: FrameType | None) -> None:
        self.key = self.current()
        self.frame = frame
        self.taken = ()
        # asyncio and threading do not list the children of a task or thread, so assume that it has some.
        self.has_children = True
        self.helpers = set()

    @staticmethod
    @abstractmethod
    def current() -> Hashable:
        """Return the task or the thread that is running."""

    @abstractmethod
    def interruptions(self) -> object:
        """Return a value that changes whenever its work may have been interrupted. The first call begins to watch."""

    @abstractmethod
    def stop_watching(self) -> None:
        """Undo what `interruptions` has done to the task or the process."""

    @property
    @abstractmethod
    def has_ended(self) -> bool:
        """True if it will do nothing more."""

    @property
    @abstractmethod
    def has_returned(self) -> bool:
        """True if it is known to have ended without an exception."""


class Callers(Takers):
    """The tasks or threads that iterate over one subscription."""

    def __init__(self, kind: type[Caller], limit: int) -> None:
        self._kind = kind
        self._limit = limit
        self._owner: Any = None
        self._by_task: dict[Any, Any] = {}
        self.several = False

    def find(self, frame: FrameType | None, held: Container[bytes]) -> Caller:
        """Return the entry of the one that is running. Above the limit, forget those without `held` events."""
        key = self._kind.current()
        if key not in self._by_task:
            self.several |= bool(self._by_task)
            if len(self._by_task) > self._limit:
                self._by_task = {other: each for other, each in self._by_task.items() if each.has_any(held)}
            self._by_task[key] = self._kind(frame)
        caller: Caller = self._by_task[key]
        return caller

    def left_by(self, key: Hashable) -> None:
        """Note who has left the block. If that is the only caller, the block's error is its own."""
        self._owner = None if self.several else key

    def failed(self, error: BaseException, *, unacked: int) -> dict[Taker, bool]:
        """As on Trio, but other tasks are unknown, so nothing is certain if they could be at fault."""
        failed = super().failed(error, unacked=unacked)
        for caller in failed:
            has_passed_on = not self.several and unacked > len(caller.events)
            failed[caller] &= not has_passed_on and _raised_by(caller, error)
        return failed


def _raised_by(caller: Taker, error: BaseException) -> bool:
    """Return whether an error, or one in a group, has come through the caller's own code."""
    if not isinstance(error, BaseExceptionGroup):
        return True
    return any(caller.frame in frames_of(inner) for inner in error.exceptions)
