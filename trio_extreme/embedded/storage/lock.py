"""A lock that one node at a time can have. The system releases it when the process ends, even in a crash.

It has a file of its own: a lock on the database would interfere with those of SQLite.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from trio_extreme.embedded.storage.storage import file_error

if sys.platform == "win32":
    import msvcrt

    _FAR = 1 << 30
    """The byte that is locked. It cannot be read, so it lies far beyond the owner's process id."""

    def _lock(descriptor: int) -> None:
        os.lseek(descriptor, _FAR, os.SEEK_SET)
        try:
            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        finally:
            os.lseek(descriptor, 0, os.SEEK_SET)

else:
    import fcntl

    def _lock(descriptor: int) -> None:
        # `flock` locks for this descriptor. `lockf` would lock for the whole process, which may have two nodes.
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Hold the lock of a node's file. Raises `StorageError` if another node has it, or it cannot be created."""
    lock = Path(f"{path}.lock")
    try:
        descriptor = _acquire(path, lock)
    except OSError as error:
        problem = f"cannot be locked ({error.strerror}): name a file in a folder that can be written to"
        raise file_error(path, problem) from None
    try:
        yield
    finally:
        # Windows cannot delete an open file. Elsewhere it is deleted first, so that no other node locks it in between.
        if sys.platform == "win32":
            os.close(descriptor)
        with suppress(OSError):
            lock.unlink()
        if sys.platform != "win32":
            os.close(descriptor)


def _acquire(path: Path, lock: Path) -> int:
    while True:
        with ExitStack() as on_failure:
            descriptor = os.open(lock, os.O_RDWR | os.O_CREAT, 0o644)
            on_failure.callback(os.close, descriptor)
            try:
                _lock(descriptor)
            except BlockingIOError, PermissionError:
                owner = "another node"
                with suppress(OSError, ValueError):
                    owner += f", process {int(os.read(descriptor, 20))}"
                raise file_error(path, f"is in use by {owner}: stop that node, or name another file") from None
            # The last owner may have deleted the file after we opened it. Then others lock a new file.
            if is_same_file(lock, os.fstat(descriptor)):
                os.truncate(descriptor, 0)
                os.write(descriptor, b"%d\n" % os.getpid())
                on_failure.pop_all()
                return descriptor


def is_same_file(path: Path, status: os.stat_result) -> bool:
    try:
        return os.path.samestat(path.stat(), status)
    except OSError:
        return False
