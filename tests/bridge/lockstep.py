"""Lets a test on Trio work with other threads as if they were tasks of its own run.

Rule 1: the test's run counts as idle only when all other threads sleep. So `autojump_clock` and
`wait_all_tasks_blocked` mean what they always do, however busy the machine is.
Rule 2: the Trio thread of a face has the test's clock, and its streams are those of the test's run.
"""

import os
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from math import inf
from pathlib import Path

import outcome
import trio

THREADS = Path("/proc/self/task")
CANCELLED = object()
"""The result of a `Job` that has stopped because it was cancelled."""


class Job(Future):
    """Work in another thread. Its result is an outcome, or `CANCELLED`."""

    def stop(self):
        """Cancel the work. Any thread may call this."""
        raise NotImplementedError  # Each face has a subclass.

    async def wait(self):
        """Wait on Trio until the work has ended, and pass a cancellation on to it."""
        task, token, raisers = trio.lowlevel.current_task(), trio.lowlevel.current_trio_token(), []

        def abort(raise_cancel):
            raisers.append(raise_cancel)
            self.stop()
            return trio.lowlevel.Abort.FAILED

        self.add_done_callback(lambda _: token.run_sync_soon(trio.lowlevel.reschedule, task))
        await trio.lowlevel.wait_task_rescheduled(abort)
        if self.result() is CANCELLED:
            raisers[0]()
        return self.result().unwrap()


class TrioJob(Job):
    """Awaits something in the run that has this token."""

    def __init__(self, token, awaitable):
        super().__init__()
        self._token, self._scope = token, trio.CancelScope()
        token.run_sync_soon(trio.lowlevel.spawn_system_task, self._run, awaitable)

    def stop(self):
        self._token.run_sync_soon(self._scope.cancel)

    async def _run(self, awaitable):
        async def run():
            with self._scope:
                return await awaitable
            return CANCELLED

        result = await outcome.acapture(run)
        self.set_result(CANCELLED if getattr(result, "value", None) is CANCELLED else result)


class ForeignStream(trio.abc.Stream):
    """A stream of the run that has this token."""

    def __init__(self, token, stream):
        self._token, self._stream = token, stream

    async def send_all(self, data):
        await TrioJob(self._token, self._stream.send_all(data)).wait()

    async def wait_send_all_might_not_block(self):
        await TrioJob(self._token, self._stream.wait_send_all_might_not_block()).wait()

    async def receive_some(self, max_bytes=None):
        return await TrioJob(self._token, self._stream.receive_some(max_bytes)).wait()

    async def aclose(self):
        await TrioJob(self._token, self._stream.aclose()).wait()


def foreign_connect(token, connect):
    """Return a `connect` for another thread."""

    async def connect_there(host, port):
        return ForeignStream(token, await TrioJob(token, connect(host, port)).wait())

    return connect_there


class ForeignClock(trio.abc.Clock):
    """The clock of the run that has this token. A task of that run waits for our deadlines, and wakes us."""

    def __init__(self, token, clock):
        self._token, self._clock = token, clock
        self._deadline, self._alarm = inf, None

    def start_clock(self):
        pass

    def current_time(self):
        return self._clock.current_time()

    def deadline_to_sleep_time(self, deadline):
        if deadline <= self.current_time():
            return 0
        if deadline != self._deadline:
            if self._alarm is not None:
                self._alarm.stop()
            self._deadline, self._alarm = (
                deadline,
                TrioJob(self._token, _wake(trio.lowlevel.current_trio_token(), deadline)),
            )
        return inf


async def _wake(token, deadline):
    await trio.sleep_until(deadline)
    with suppress(trio.RunFinishedError):
        token.run_sync_soon(int)


class Lockstep(trio.abc.Instrument):
    """Holds up a run that has nothing to do until all other threads sleep."""

    def before_io_wait(self, timeout):
        if not trio.lowlevel.current_statistics().tasks_runnable:
            wait_until_others_sleep()


def stay_awake(seconds):
    """Wait in a busy loop. A sleeping thread counts as idle, so the virtual clock would jump to its next deadline."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass


def wait_until_others_sleep():
    # One look is not enough: a thread can wake another that was looked at before.
    while (states := _sleeping_threads()) is None or states != _sleeping_threads():
        # The kernel offers no event for that.
        time.sleep(0.00005)


def _sleeping_threads():
    """Return how often each other thread has gone to sleep, or None if one is awake."""
    counts = {}
    # Not `threading.enumerate`, which leaves out a thread that is ending, while another may still wait to join it.
    for thread in os.listdir(THREADS):  # noqa: PTH208 - it is faster
        if int(thread) != threading.get_native_id():
            try:
                with open(f"{THREADS}/{thread}/status", "rb", buffering=0) as file:  # noqa: PTH123 - it is faster
                    status = file.read(4096)
            except OSError:
                return None
            if b"State:\tS" not in status:
                return None
            counts[thread] = status.rpartition(b"\nvoluntary_ctxt_switches")[2]
    return counts
