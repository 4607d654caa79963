"""Cancelling at each step: of one task, or of everything that runs."""

from contextlib import contextmanager

import pytest
import trio

TCP, GRPC = "4.1.1", "26.1"
"""A version of the node for each protocol."""
PROTOCOLS = [TCP, pytest.param(GRPC, marks=pytest.mark.long)]
always_both_protocols = pytest.mark.parametrize("version", [TCP, GRPC])


class CancelAtStep(trio.abc.Instrument):
    """Cancels a scope after the n-th step of a task. If `task` is None, the steps of all tasks count.

    At that moment the task waits at its checkpoint, so that each checkpoint is cancelled, and each place between two
    of them where some other task moves.
    """

    def __init__(self, step, scope, task):
        self._left = step
        self._scope = scope
        self._task = task

    @property
    def reached(self):
        """True if the step was reached."""
        return self._left <= 0

    def after_task_step(self, task):
        if self._task is None or self._task is task:
            self._left -= 1
            if self._left == 0:
                self._scope.cancel()


@contextmanager
def cancelled_at(step, *, of_all):
    """Cancel the body at a step of its own task, or of any task."""
    with trio.CancelScope() as scope:
        instrument = CancelAtStep(step, scope, None if of_all else trio.lowlevel.current_task())
        trio.lowlevel.add_instrument(instrument)
        try:
            yield instrument
        finally:
            trio.lowlevel.remove_instrument(instrument)
