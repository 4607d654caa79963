"""Signals and alarms that interrupt a statement."""

import gc
import sys
from itertools import count


class Alarm(Exception):
    """An ordinary exception of a signal handler, like Celery's soft time limit."""


class Signal:
    """Calls a function at one step of a block, as Python would call a signal handler."""

    def __init__(self, step, function):
        self.has_come = False
        self._step = step
        self._steps = count(1)
        self._function = function
        self._frames = set()

    def _profile(self, frame, event, argument):
        # asyncio itself does not survive an exception at every step.
        is_safe = frame.f_globals["__name__"].startswith(("trio", "threading"))
        # Python handles no signal when it resumes a coroutine.
        is_step = event == "c_return" or (event == "call" and frame not in self._frames)
        self._frames.add(frame)
        if is_safe and is_step and next(self._steps) == self._step:
            self.has_come = True
            self._function()

    def __enter__(self):
        frame = sys._getframe()
        while frame := frame.f_back:
            self._frames.add(frame)
        # Python drops an exception that is raised in a finalizer.
        gc.disable()
        sys.setprofile(self._profile)

    def __exit__(self, *_):
        sys.setprofile(None)
        self._frames.clear()
        gc.enable()


def raising(kind):
    def handler(*_):
        raise kind

    return handler
