"""Whether the work on an event was finished or interrupted, which decides if `auto_ack` acks it.

A cancel scope that catches its cancellation leaves no trace in the code after it, and Trio has no public way to list a
task's scopes. A nursery's scope also catches the cancellation of its children, and only the nursery knows whose it was.
`_read_private` reads those two things. Everything else uses Trio's public interface.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from operator import attrgetter
from typing import Any, NamedTuple

import trio
from trio.lowlevel import Task, current_task

from trio_extreme.reading.persistent_takers import Taker, frame_of, frames_of
from trio_extreme.reading.subscription import logger


class _Private(NamedTuple):
    #: Returns an object that stays the same while a task is in exactly the same cancel scopes.
    scopes_key: Callable[[Task], object]
    #: The cancel scopes around the task, innermost first.
    scopes: list[trio.CancelScope]
    #: For the scope of each nursery, the list in which it collects the errors of its block and of its children.
    errors: dict[trio.CancelScope, list[BaseException]]


def _read_private(task: Task, nurseries: list[Any]) -> _Private:
    """Read Trio's private attributes. Raises if they have changed."""
    innermost = attrgetter("_cancel_status")
    scopes = []
    status = innermost(task)
    while status is not None:
        scopes.append(status._scope)  # noqa: SLF001 - see the module
        status = status.parent
    return _Private(innermost, scopes, {nursery.cancel_scope: nursery._pending_excs for nursery in nurseries})  # noqa: SLF001


@cache
def can_auto_ack() -> bool:
    """Return whether this Trio shows that work was cancelled. If not, log a warning, once. Call it in a task."""
    task = current_task()
    with trio.CancelScope() as scope:  # noqa: ASYNC100 - it is only looked for
        try:
            found = _read_private(task, [task.parent_nursery])
            if found.scopes[0] is scope and all(isinstance(errors, list) for errors in found.errors.values()):
                return True
        except (AttributeError, LookupError, TypeError):
            pass
    logger.warning(
        "auto_ack cannot tell with Trio %s whether the work on an event was cancelled, so it acks nothing and events"
        " are redelivered: call `await events.ack(event)`, upgrade trio-extreme, or install an older Trio",
        trio.__version__,
    )
    return False


class Surroundings:
    """The cancel scopes and nurseries around a task when it took an event. Create it in that task."""

    def __init__(self, taker: Taker) -> None:
        task = taker.task
        self.task = task
        self._frame = taker.frame
        self._helpers = taker.children()
        # `nursery.start` moves a task to another nursery, in which it then ends.
        parents = [nursery for nursery in (task.parent_nursery, task.eventual_parent_nursery) if nursery is not None]
        self._parents = [nursery.cancel_scope for nursery in parents]
        nurseries = parents + task.child_nurseries[taker.outer_nurseries :]
        self.scopes_key, self._scopes, self._errors = _read_private(task, nurseries)
        #: The task is in the same scopes as long as `scopes_key` returns this.
        self.key = self.scopes_key(task)

    @property
    def task_ended(self) -> bool:
        """True if the task has returned, failed or was cancelled."""
        return frame_of(self.task) is None

    @property
    def interrupted(self) -> bool:
        """True if the task has ended with an exception, or a cancellation that hit more than helpers was caught."""
        errors = [error for scope in self._parents for error in self._errors[scope]]
        if any(self._frame in frames_of(error) or not frames_of(error) for error in errors):
            return True
        return any(scope.cancelled_caught and not self._hit_only_helpers(scope) for scope in self._scopes)

    def _hit_only_helpers(self, scope: trio.CancelScope) -> bool:
        """Return whether this is a nursery's scope, and its cancellation was raised only in tasks beside the loop."""
        errors = self._errors.get(scope)
        if not errors:
            return False
        return scope in self._parents or all(
            _is_cancellation(error) and not self._helpers.isdisjoint(frames_of(error)) for error in errors
        )


def _is_cancellation(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_cancellation, error.exceptions))
    return isinstance(error, trio.Cancelled)
