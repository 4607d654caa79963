"""The tasks that take a group's events, and which of them an error came from.

A subscription sees only that a task asks for an event, and the error that ends its block. The traceback of an error
that has left a task starts with that task's coroutine, which is how a failed task is told from a cancelled one.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from traceback import walk_tb
from types import FrameType

from trio.lowlevel import Task, current_task

from trio_extreme.model.events import PersistentEvent


def frame_of(task: Task) -> FrameType | None:
    """Return the frame of a task's coroutine, or None if the task has ended."""
    return getattr(task.coro, "cr_frame", None)


def frames_of(error: BaseException) -> list[FrameType]:
    """Return the frames that an error has passed through, outermost first."""
    return [frame for frame, _ in walk_tb(error.__traceback__)]


def _is_traceable(error: BaseException) -> bool:
    """Return whether an error, and each one in a group, has a traceback. Without that, any task may have raised it."""
    inner = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return bool(frames_of(error)) and all(map(_is_traceable, inner))


class Taker:
    """A task that iterates over a subscription. Create it in that task."""

    def __init__(self, outer_nurseries: int) -> None:
        task = current_task()
        self.task = task
        self.frame = frame_of(task)
        #: How many of its nurseries were opened before the subscription's block.
        self.outer_nurseries = outer_nurseries
        #: The event or list that it took last.
        self.taken: PersistentEvent | Sequence[PersistentEvent] = ()
        #: True if its loop runs inside a nursery, so that an error may come from a task that has another event or none.
        self.has_children = len(task.child_nurseries) > outer_nurseries
        #: The children that ran before its first event, and so were not started to handle one.
        self.helpers = self.children()

    @property
    def events(self) -> Sequence[PersistentEvent]:
        """The events that it took last."""
        return [self.taken] if isinstance(self.taken, PersistentEvent) else self.taken

    def has_any(self, ack_ids: Container[bytes]) -> bool:
        """Return whether one of its events has one of these ids."""
        return any(event.ack_id_bytes in ack_ids for event in self.events)

    def children(self) -> set[FrameType | None]:
        """Return the frames of the tasks in the nurseries that it has opened inside the subscription's block."""
        nurseries = self.task.child_nurseries[self.outer_nurseries :]
        return {frame_of(child) for nursery in nurseries for child in nursery.child_tasks}


class Takers:
    """The tasks that iterate over one subscription. Create it in the task that enters the block."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._owner = current_task()
        self._outer_nurseries = len(self._owner.child_nurseries)
        self._by_task: dict[Task, Taker] = {}
        #: True if more than one task has taken events.
        self.several = False

    def __iter__(self) -> Iterator[Taker]:
        return iter(self._by_task.values())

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

    def failed(self, error: BaseException, *, unacked: int) -> dict[Taker, bool]:
        """Return the tasks that the block's error came from, each with whether its own event caused it for certain."""
        by_frame = {taker.frame: taker for taker in self}
        failed: dict[Taker, bool] = {}
        if not _is_traceable(error):
            return dict.fromkeys(self, False)
        for taker, child in _origins(error, by_frame, self._by_task.get(self._owner), None):
            is_for_event = child is None or not taker.has_children or (unacked == 1 and child not in taker.helpers)
            failed[taker] = is_for_event or failed.get(taker, False)
        return failed


def _origins(
    error: BaseException, by_frame: dict[FrameType | None, Taker], taker: Taker | None, child: FrameType | None
) -> Iterator[tuple[Taker, FrameType | None]]:
    """For each single error, yield the innermost taker that it passed through, and its child that raised it, if any.

    `taker` and `child` say where the traceback of `error` starts.
    """
    frames = frames_of(error)
    if passed := [by_frame[frame] for frame in frames if frame in by_frame]:
        taker = passed[-1]
        child = None
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            # An error of the nursery's own block starts in a frame that the group has passed through as well.
            start = next((frame for frame in frames_of(inner)[:1] if frame not in frames), None)
            yield from _origins(inner, by_frame, taker, child or start)
    elif taker is not None:
        yield taker, child
