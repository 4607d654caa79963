"""The tasks that take a group's events, and whether their work on an event failed or was cancelled.

A subscription sees only that a task asks for an event, and how its block ends. It has to infer the rest, so that it
neither acks an unfinished event nor naks a healthy one.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from inspect import currentframe
from traceback import walk_tb
from types import FrameType
from typing import Any

import trio
from trio.lowlevel import Task, current_task

from trio_extreme.model.events import PersistentEvent


class Taker:
    """A task that iterates over a subscription. Create it in that task."""

    def __init__(self, outer_nurseries: int) -> None:
        self.task = task = current_task()
        #: The event or list that it took last.
        self.taken: PersistentEvent | Sequence[PersistentEvent] = ()
        #: True if its loop runs inside a nursery, so that an error may come from a task that has another event or none.
        self.has_children = len(task.child_nurseries) > outer_nurseries
        #: The frames of its stack. An error that has one in its traceback went through this task.
        self.frames = list(_stack(task))

    @property
    def events(self) -> Sequence[PersistentEvent]:
        """The events that it took last."""
        return [self.taken] if isinstance(self.taken, PersistentEvent) else self.taken

    def has_any(self, ack_ids: Container[bytes]) -> bool:
        """Return whether one of its events has one of these ids."""
        return any(event.ack_id_bytes in ack_ids for event in self.events)


def _stack(task: Any) -> Iterator[FrameType]:
    """Yield the frames of the running task, without those of Trio's scheduler below them."""
    frame = currentframe()
    while frame is not None:
        yield frame
        frame = None if frame is task.coro.cr_frame else frame.f_back


class Takers:
    """The tasks that iterate over one subscription. Create it in the task that enters the block."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._owner = current_task()
        self._outer_nurseries = len(self._owner.child_nurseries)
        self._by_task: dict[Task, Taker] = {}
        #: True if more than one task has taken events.
        self.several = False

    def current(self, held: Container[bytes]) -> Taker:
        """Return the current task's entry. Above the limit, forget the tasks that have none of the `held` events."""
        task = current_task()
        if task not in self._by_task:
            self.several |= bool(self._by_task)
            if len(self._by_task) > self._limit:
                self._by_task = {other: taker for other, taker in self._by_task.items() if taker.has_any(held)}
            self._by_task[task] = Taker(self._outer_nurseries if task is self._owner else 0)
        return self._by_task[task]

    def clear(self) -> None:
        """Forget all tasks."""
        self._by_task.clear()

    def failed(self, error: BaseException) -> dict[Taker, bool]:
        """Return the tasks that `error` came from, each with whether it is certain that its own event caused it."""
        owners = {frame: taker for taker in self._by_task.values() for frame in taker.frames}
        failed: dict[Taker, bool] = {}
        for taker, certain in _sources(error, owners, None):
            failed[taker] = certain or failed.get(taker, False)
        return failed


def _sources(
    error: BaseException, owners: dict[FrameType, Taker], parent: Taker | None
) -> Iterator[tuple[Taker, bool]]:
    """For each single error, yield the innermost taker that it went through. `parent` is that of its group."""
    passed = [owners[frame] for frame, _ in walk_tb(error.__traceback__) if frame in owners]
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _sources(inner, owners, passed[-1] if passed else parent)
    elif passed:
        yield passed[-1], True
    elif parent is not None:
        yield parent, not parent.has_children


class Surroundings:
    """The cancel scopes around the current task when it took an event.

    Trio has no public way to list them, and a scope that catches its cancellation leaves no other trace. So this reads
    private attributes, which have been the same since Trio 0.12.
    """

    def __init__(self) -> None:
        self.task: Any = current_task()
        #: The task has this as its `_cancel_status` whenever it is in exactly these scopes.
        self.status: Any = self.task._cancel_status  # noqa: SLF001 - see the class
        self._scopes: list[trio.CancelScope] = []
        status: Any = self.status
        while status is not None:
            self._scopes.append(status._scope)  # noqa: SLF001 - see the class
            status = status.parent

    @property
    def task_ended(self) -> bool:
        """True if the task has returned, failed or was cancelled."""
        return self.task.coro.cr_frame is None

    @property
    def interrupted(self) -> bool:
        """True if the task has left one of the scopes by a cancellation, or ended in a nursery that was cancelled."""
        return any(scope.cancelled_caught or (self.task_ended and scope.cancel_called) for scope in self._scopes)
