"""Runs a program again and again, disturbs it one step of the scheduler later each time, and checks what is left.

A program is an async function that takes a `Trial`; `blocks.py` has them. Each trial has its own `trio.run`, with the
program in the main task, because Trio delivers Ctrl-C only to that task while the program waits.
"""

import signal
import time
from collections import Counter
from contextlib import contextmanager
from enum import Enum
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from traceback import StackSummary

import trio
from trio.testing import MockClock

from tests.sessions.scenario import client_tasks
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.leaks import run_watched
from trio_extreme import ConnectionClosed, open_connection
from trio_extreme.embedded import open_node

STREAM = "people"
SIZE = 3

PATIENCE = 40
"""Seconds after which a trial is considered to hang."""

PROMPTLY = 5
"""Seconds of the mock clock for a disturbed program. That is less than `grace` and the timeouts of requests."""


class Disturbance(Enum):
    CANCEL = "cancel"
    RAISE = "raise"
    CLOSE = "close"
    CUT = "cut"
    CTRL_C = "ctrl_c"
    #: Further signals interrupt each wait of the cleanup.
    CTRL_C_REPEATEDLY = "ctrl_c_repeatedly"


class BodyFailed(Exception):
    """The error of the user's code."""


class RealClock(trio.abc.Clock):
    """Like Trio's default clock, whose methods `run_in_main_task` could not replace."""

    def start_clock(self):
        pass

    def current_time(self):
        return time.monotonic()

    def deadline_to_sleep_time(self, deadline):
        return deadline - time.monotonic()


@contextmanager
def default_ctrl_c():
    """Let SIGINT raise `KeyboardInterrupt`. Background jobs of a shell start with that signal ignored."""
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous)


@trio.lowlevel.enable_ki_protection
def press_ctrl_c():
    """Send a real signal, which Trio treats as one that arrives while all tasks wait."""
    signal.raise_signal(signal.SIGINT)


def run_in_main_task(program, *, is_real_time=False):
    """Run a program that sends Ctrl-C to itself. Fail if it hangs, or leaves a task or a socket."""
    clock = RealClock() if is_real_time else MockClock(autojump_threshold=0)
    hangs = []

    async def abort_hanging_run(main, scope):
        await trio.sleep(PATIENCE)
        stack = "".join(StackSummary.extract(main.iter_await_frames()).format())
        hangs.append(f"the program hangs, with the tasks {client_tasks()}, at\n{stack}")
        scope.cancel()
        await trio.sleep(PROMPTLY)

        def fail(deadline):
            raise AssertionError(hangs[0])

        # No cancellation ends a shielded task, but an error of the clock ends the whole run.
        clock.deadline_to_sleep_time = fail

    async def watched():
        try:
            with trio.CancelScope() as scope:
                trio.lowlevel.spawn_system_task(abort_hanging_run, trio.lowlevel.current_task(), scope)
                await program()
        finally:
            assert not hangs, hangs[0]

    with default_ctrl_c():
        try:
            run_watched(watched, clock=clock)
        except KeyboardInterrupt as error:
            # It would end the whole session of pytest.
            raise AssertionError("Ctrl-C was raised in an unexpected place") from error


async def eventually(condition):
    while not condition():  # noqa: ASYNC110 - any condition; the trial has a deadline
        await trio.sleep(0.01)


class Trial(trio.abc.Instrument):
    """One run of a program, with a `node`, a connection `conn` to it, `SIZE` events in `STREAM`, and a `folder`."""

    def __init__(self, version, disturbance, step, folder, *, is_real_time):
        self.version = version
        self.disturbance = disturbance
        self.folder = folder
        self.is_real_time = is_real_time
        self.is_disturbed = False
        #: Whether the disturbed part has run to its end.
        self.is_complete = False
        #: The numbers of the events whose handling has finished.
        self.handled = []
        self._steps_left = step
        # Neighbouring steps mostly interrupt the same wait, so each second one lets the cleanup get further.
        self._waits_until_second = 1 + step % 2
        self._scope = trio.CancelScope()
        self._bodies = []
        self._has_raised = False
        self._closing = trio.Event()

    def connection(self):
        """Return the block of another connection."""
        return open_connection(self.node.settings, connect=None if self.is_real_time else self.node.connect)

    @contextmanager
    def body(self):
        """Mark the user's code, which `RAISE` makes fail at its current or next wait."""
        with trio.CancelScope() as scope:
            self._bodies.append(scope)
            if self.is_disturbed and self.disturbance is Disturbance.RAISE:
                scope.cancel()
            yield
        if scope.cancelled_caught:
            self._has_raised = True
            raise BodyFailed

    async def disturb(self, part, *, may_raise=(), counts_tasks=True):
        """Run and disturb a part of the program. `may_raise` has its documented errors for a cut or closed link.

        Without `counts_tasks`, tasks are only counted after the whole program, whose other parts may start some.
        """
        tasks = Counter(client_tasks())
        started = trio.current_time()
        error = None
        trio.lowlevel.add_instrument(self)
        try:
            with self._scope:
                await part()
                self.is_complete = True
        except BaseException as raised:  # noqa: ASYNC103, BLE001 - it is checked below
            error = raised
        trio.lowlevel.remove_instrument(self)
        try:
            await trio.lowlevel.checkpoint()
        except KeyboardInterrupt as late:
            # The signal came after the last wait of the part.
            error = error or late
        self._check_outcome(error, may_raise)
        assert_nothing_left(self.conn)
        if counts_tasks:
            await eventually(lambda: Counter(client_tasks()) <= tasks)
        assert self.is_real_time or trio.current_time() - started < PROMPTLY

    def _check_outcome(self, error, may_raise):
        match self.disturbance if self.is_disturbed else None:
            case Disturbance.CTRL_C | Disturbance.CTRL_C_REPEATEDLY:
                is_right = isinstance(error, KeyboardInterrupt)
            case Disturbance.RAISE if self._has_raised:
                is_right = isinstance(error, BodyFailed)
            case Disturbance.CLOSE:
                is_right = error is None or isinstance(error, (ConnectionClosed, *may_raise))
            case Disturbance.CUT:
                is_right = error is None or isinstance(error, may_raise)
            case _:
                is_right = error is None
        if not is_right:
            raise AssertionError(f"the outcome is {error!r}") from error

    def after_task_step(self, task):
        self._steps_left -= 1
        if self._steps_left == 0:
            self.is_disturbed = True
            self._strike()
        elif self.is_disturbed and self.disturbance is Disturbance.CTRL_C_REPEATEDLY and task is self._main:
            self._waits_until_second -= 1
            if self._waits_until_second <= 0:
                press_ctrl_c()

    def _strike(self):
        match self.disturbance:
            case Disturbance.CANCEL:
                self._scope.cancel()
            case Disturbance.RAISE:
                for scope in self._bodies:
                    scope.cancel()
            case Disturbance.CLOSE:
                self._closing.set()
            case Disturbance.CUT:
                self.node.faults.kill_connections()
            case _:
                press_ctrl_c()

    async def run(self, program):
        self._main = trio.lowlevel.current_task()
        async with open_node(port=0 if self.is_real_time else None, version=self.version) as self.node:
            async with trio.open_nursery() as nursery:
                self.conn = await nursery.start(self._hold_connection)
                await self.conn.append(STREAM, new_events(SIZE))
                await program(self)
                self._closing.set()
            assert client_tasks() == []
            await eventually(lambda: repr(self.node).endswith(" 0 connections>"))

    async def _hold_connection(self, task_status):
        async with self.connection() as conn:
            task_status.started(conn)
            await self._closing.wait()


def sweep(program, version, disturbance, *, stride=1, is_real_time=False):
    """Disturb a program at every `stride`th step, until it ends before the step."""
    for step in count(1, stride):
        with TemporaryDirectory() as folder:
            trial = Trial(version, disturbance, step, Path(folder), is_real_time=is_real_time)
            try:
                run_in_main_task(partial(trial.run, program), is_real_time=is_real_time)
            except BaseException as error:
                error.add_note(f"{disturbance.value} at step {step}")
                raise
        if not trial.is_disturbed:
            assert step > 1, "the program was never disturbed"
            return
