"""Takes turns at the write lock of an SQLite file, for the sessions of `SqliteCheckpoints`.

SQLite has no queue: a writer that finds the file locked can only try again. It rarely hits the gap between two
transactions of a listener with a backlog, and the attempts of many writers delay the one that has the lock.

Rule 1: of the sessions of one run that wait for a file, only the first tries again often. The others try once in
each `_LONG_WAIT`, because the first may wait for a database that it has attached.
Rule 2: a session pauses between two transactions if another one waits, at most once in each `TURN`.
Rule 3: a wait times out only if the queue has not advanced for the whole timeout, so a long queue stops nobody.
Rule 4: other runs and processes cannot see the queue. A session that has waited for long locks a file to tell them.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from pathlib import Path
from weakref import WeakValueDictionary

import trio

from trio_extreme.checkpoints.file_lock import FileLock
from trio_extreme.checkpoints.threads import RunSync
from trio_extreme.errors import CheckpointError

TURN = 0.25
"""Seconds for which a session may begin new transactions without looking for other sessions that wait."""

_FIRST_DELAY = 0.001
_LONGEST_DELAY = 0.02

_LONG_WAIT = 1.0
"""Seconds after which a wait is shown to other processes. Most waits are shorter, and so create no lock file."""


class WriteQueue:
    """The sessions of one Trio run that wait for one file. Get it from `queue_of`."""

    def __init__(self, path: Path) -> None:
        self._signal_path = Path(f"{path}.waiting.lock")
        # The event of the first session is set.
        self._waiting: deque[trio.Event] = deque()
        self._advanced_at = -inf

    async def give_way(self, run_sync: RunSync) -> None:
        """Pause until the next attempt of a session that waits, if there is one."""
        if self._waiting or (self._has_signal_file() and await run_sync(self._is_signalled)):  # noqa: ASYNC910 - fast path
            await trio.sleep(2 * _LONGEST_DELAY)

    async def retry[T](
        self,
        attempt: Callable[[], Awaitable[T]],
        is_busy: Callable[[Exception], bool],
        timeout: float,  # noqa: ASYNC109 - see rule 3
        run_sync: RunSync,
    ) -> T:
        """Join the queue, and repeat `attempt` while its error `is_busy`. After the timeout, raise that error."""
        began = trio.current_time()

        def deadline() -> float:
            return max(began, self._advanced_at) + timeout

        signal = FileLock(self._signal_path)
        is_first = trio.Event()
        self._waiting.append(is_first)
        self._waiting[0].set()
        try:
            signal_at = inf
            delay = _FIRST_DELAY
            while True:
                with trio.move_on_at(min(trio.current_time() + _LONG_WAIT, deadline())):
                    await is_first.wait()
                # Waiting here, and not in SQLite, keeps no thread busy.
                await trio.sleep(delay)
                if is_first.is_set():
                    signal_at = min(signal_at, trio.current_time() + _LONG_WAIT)
                    delay = min(2 * delay, _LONGEST_DELAY)
                try:
                    result = await attempt()
                except Exception as error:
                    if not is_busy(error) or trio.current_time() >= deadline():
                        raise
                else:
                    if is_first.is_set():
                        self._advanced_at = trio.current_time()
                    return result
                if trio.current_time() >= signal_at:
                    # Without the signal, the session can still get the lock by chance.
                    with suppress(CheckpointError):
                        await run_sync(signal.try_acquire)
        finally:
            signal.release()
            self._waiting.remove(is_first)
            if self._waiting:
                self._waiting[0].set()

    def _has_signal_file(self) -> bool:
        # The name can be too long for the file system, although that of the database is not.
        with suppress(OSError):
            return self._signal_path.exists()
        return False

    def _is_signalled(self) -> bool:
        signal = FileLock(self._signal_path)
        try:
            return not signal.try_acquire()
        except CheckpointError:
            # The file may belong to another user, whose session may be waiting.
            return True
        finally:
            signal.release()


_queues: WeakValueDictionary[tuple[trio.lowlevel.TrioToken, Path], WriteQueue] = WeakValueDictionary()


def queue_of(path: Path) -> WriteQueue:
    """Return the current run's queue for a file. It lasts as long as a session refers to it."""
    resolved = path.resolve()
    return _queues.setdefault((trio.lowlevel.current_trio_token(), resolved), WriteQueue(resolved))
