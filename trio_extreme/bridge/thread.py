"""The thread in which Trio runs for one connection.

Rule 1: it runs exactly while it has jobs. An open connection is one of them. A call that comes later starts the thread
again, and so gets the answer that it would get on Trio after the block.
Rule 2: functions are called, and jobs take their first step, in the order in which they were posted.
Rule 3: every job ends or fails, whatever happens to the thread.
Rule 4: posting takes no lock, because a signal handler may post, or raise in the middle of it. A poster first appends
and then reads the state, and the thread first changes the state and then reads the queue. So one sees the other.
"""

import atexit
import logging
import os
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from contextvars import Context
from enum import Enum, auto
from functools import partial
from queue import Empty, SimpleQueue
from weakref import WeakSet

import trio

from trio_extreme.bridge.clock import RealClock
from trio_extreme.bridge.forks_and_greenlets import Sockets, find_obstacle
from trio_extreme.bridge.wakeup_socket import WakeupSocket
from trio_extreme.net.contexts import run_in

logger = logging.getLogger("trio_extreme.connection")

_LAST_TURN = 0.1
"""Seconds for which a program that ends waits for acks that are about to be sent."""

_all: WeakSet[TrioThread] = WeakSet()


class State(Enum):
    """The life of the thread. It goes round through the first four, and never leaves the last two."""

    #: There is no thread. The next post starts one.
    ABSENT = auto()
    #: The thread is starting Trio, and will then read the queue.
    STARTING = auto()
    #: A post wakes the thread through its `WakeupSocket`.
    RUNNING = auto()
    #: The last job has ended. If more is posted, the thread starts a successor.
    ENDING = auto()
    #: Trio could not start, or has crashed. Every job fails.
    FAILED = auto()
    #: This is the child of a fork, which has the thread's objects but not the thread.
    INHERITED = auto()


class Job(ABC):
    """A task for Trio's thread. It runs once, however often it is posted."""

    context: Context
    is_taken = False

    @abstractmethod
    async def run(self) -> None:
        """Do the work, in `context`."""

    @abstractmethod
    def end(self) -> None:
        """React to the return of `run`. By then, `join_if_ending` knows whether this job was the last."""

    @abstractmethod
    def fail(self, error: Exception) -> None:
        """React to the failure of the thread, in any thread. `end` will not be called."""


class TrioThread:
    """Runs functions and jobs for other threads."""

    def __init__(self) -> None:
        self.state = State.ABSENT
        self._process = os.getpid()
        self._posted: deque[Job | Callable[[], object]] = deque()
        # The jobs that were taken and have not returned, and how many of them still run.
        self._jobs: set[Job] = set()
        self._running = 0
        # Two posters may each start a thread. The one that gets this serves both.
        self._serving = threading.Lock()
        self._thread: threading.Thread | None = None
        self._ending: threading.Thread | None = None
        self._wakeup: WakeupSocket | None = None
        self._dispatching: trio.CancelScope
        self._failure: tuple[str, BaseException | None]
        self._sockets = Sockets()
        self._idle = _Idle()
        _all.add(self)

    # --- for any thread

    @property
    def is_current(self) -> bool:
        return threading.current_thread() is self._thread

    @property
    def has_work(self) -> bool:
        """True if it runs, or is about to."""
        return self.state in (State.STARTING, State.RUNNING) or (
            self.state in (State.ABSENT, State.ENDING) and bool(self._posted)
        )

    @property
    def is_inherited(self) -> bool:
        # uWSGI forks without running the hooks of `os.register_at_fork`.
        if self._process != os.getpid() and self.state is not State.INHERITED:
            _disown_inherited()
        return self.state is State.INHERITED

    def post(self, item: Job | Callable[[], object]) -> None:
        """Have the thread call a function, or start a job, soon."""
        self._posted.append(item)
        if (wakeup := self._wakeup) is not None:
            wakeup.wake()
        elif self.state is State.ABSENT:
            self._start()
        elif self.state is State.FAILED:
            self._fail_jobs()

    def give_way(self, seconds: float) -> None:
        """Block until Trio has nothing to do, for this long at most."""
        if not self.is_inherited and self.state is State.RUNNING:
            self._idle.reports = SimpleQueue()
            self.post(partial(trio.lowlevel.add_instrument, self._idle))
            with suppress(Empty):
                self._idle.reports.get(timeout=seconds)

    def join_if_ending(self) -> None:
        """Wait for the thread if its last job has ended."""
        if self._ending is not None:
            self._ending.join()

    def disown_if_inherited(self) -> None:
        if self._process != os.getpid():
            self._sockets.close()
            self.state = State.INHERITED
            self._wakeup = None
            self._thread = None
            self._ending = None

    def _start(self) -> None:
        if obstacle := find_obstacle():
            self._fail(obstacle, None)
            return
        try:
            # A daemon, so that a connection that is never closed does not hold up the exit.
            threading.Thread(target=self._main, name="trio_extreme", daemon=True).start()
        except RuntimeError as error:
            # Ctrl-C can make `start` raise an error about a lock, although the thread runs.
            if "new thread" not in str(error):
                raise
            # Unless another poster has started one.
            if self._serving.acquire(blocking=False):
                self._fail(f"the connection's thread could not start: {error!r}; allow the process more threads", error)

    def _fail(self, message: str, cause: BaseException | None) -> None:
        self._failure = message, cause
        self.state = State.FAILED
        self._wakeup = None
        self._fail_jobs()

    def _fail_jobs(self) -> None:
        # Copies, and nothing is removed before it has failed: a signal handler may raise in this loop.
        for item in (*self._jobs.copy(), *self._posted.copy()):
            if isinstance(item, Job):
                message, cause = self._failure
                error = RuntimeError(message)
                error.__cause__ = cause
                item.fail(error)
                self._jobs.discard(item)
            with suppress(ValueError):
                self._posted.remove(item)

    # --- for the thread itself

    def _main(self) -> None:
        # After a failure it is never released.
        if not self._serving.acquire(blocking=False):
            return
        self._thread = threading.current_thread()
        self.state = State.STARTING
        try:
            with closing(WakeupSocket()) as wakeup:
                self._sockets.opened.update(wakeup.sockets)
                trio.run(self._serve, wakeup, clock=RealClock())
        except BaseException as error:  # noqa: ASYNC103, BLE001 - the callers raise it
            self._sockets.close()
            self._ending = self._thread
            self._crash(error)
            return  # noqa: ASYNC104 - outside Trio
        finally:
            self._thread = None
        self.state = State.ABSENT
        self._serving.release()
        if self._posted:
            self._start()

    def _crash(self, error: BaseException) -> None:
        if self.state is State.FAILED:
            return
        if self.state is State.STARTING:
            self._fail(f"the connection's thread could not start: {error!r}; the next call tries again", error)
            return
        logger.error("the connection's thread has crashed", exc_info=error)
        self._fail(
            f"the connection's thread has crashed with {error!r}, and the server may or may not have carried out this "
            "call; the connection opens again at its next call",
            error,
        )

    async def _serve(self, wakeup: WakeupSocket) -> None:
        trio.socket.set_custom_socket_factory(self._sockets)
        async with trio.open_nursery() as nursery:
            # If a crash cancels the jobs, they need what is posted in order to end.
            with trio.CancelScope(shield=True) as self._dispatching:
                self.state = State.RUNNING
                self._wakeup = wakeup
                try:
                    await self._dispatch(wakeup, nursery)
                except Exception as error:
                    # The jobs may never end without this task.
                    self._crash(error)
                    raise

    async def _dispatch(self, wakeup: WakeupSocket, nursery: trio.Nursery) -> None:
        while True:
            self._call_functions()
            # Trio starts tasks in a random order, so each takes its job only then. Some may find none left.
            for _ in range(len(self._posted)):
                nursery.start_soon(self._run_next_job)
            await wakeup.wait()

    def _call_functions(self) -> None:
        """Call the functions that were posted before the next job."""
        while self.state is State.RUNNING and self._posted and not isinstance(self._posted[0], Job):
            try:
                self._posted.popleft()()  # type: ignore[operator]
            except Exception:
                logger.exception("a call from another thread failed")
        self._end_if_idle()

    async def _run_next_job(self) -> None:
        self._call_functions()
        if self.state is not State.RUNNING or not self._posted or not isinstance(job := self._posted[0], Job):
            return
        self._posted.popleft()
        if job.is_taken:
            self._end_if_idle()
            return
        job.is_taken = True
        self._jobs.add(job)
        self._running += 1
        try:
            await run_in(job.context.copy(), job.run)
            # After a crash it stays, and fails once `trio.run` has raised the cause.
            self._jobs.discard(job)
        finally:
            self._running -= 1
            self._end_if_idle()
        job.end()

    def _end_if_idle(self) -> None:
        if self.state is State.RUNNING and not self._running and not self._posted:
            self.state = State.ENDING
            self._wakeup = None
            self._ending = self._thread
            self._dispatching.cancel()


class _Idle(trio.abc.Instrument):
    """Reports once that no task is ready to run."""

    def __init__(self) -> None:
        # Unlike `threading.Event`, it has no lock that Ctrl-C could leave held.
        self.reports: SimpleQueue[None] = SimpleQueue()

    def before_io_wait(self, timeout: float) -> None:
        if timeout > 0:
            trio.lowlevel.remove_instrument(self)
            self.reports.put(None)


def _disown_inherited() -> None:
    for thread in list(_all):
        thread.disown_if_inherited()


@atexit.register
def _send_last_acks() -> None:
    for thread in list(_all):
        thread.give_way(_LAST_TURN)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disown_inherited)
