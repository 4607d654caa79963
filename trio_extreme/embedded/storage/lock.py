"""A lock that one node at a time can have. The system releases it when the process ends, even in a crash.

It has a file of its own: a lock on the database would interfere with those of SQLite.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path

if sys.platform == "win32":
    import msvcrt

    _FAR = 1 << 30
    """The byte that is locked. It cannot be read, so it is not one of those that say who has the lock."""

    def _take(descriptor: int) -> None:
        os.lseek(descriptor, _FAR, os.SEEK_SET)
        msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        os.lseek(descriptor, 0, os.SEEK_SET)

else:
    import fcntl

    def _take(descriptor: int) -> None:
        # `flock` locks for this descriptor. `lockf` would lock for the whole process, which may have two nodes.
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


class Held(Exception):
    """Another node has the lock. `process` is its process id, if it is known."""

    def __init__(self, process: int | None) -> None:
        super().__init__(process)
        self.process = process


class FileLock:
    """A lock on the file at `path`, until `release`.

    Raises `Held` if another node has it, and `OSError` if the file cannot be created or locked.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor = _open_locked(path)
        os.truncate(self._descriptor, 0)
        os.write(self._descriptor, b"%d\n" % os.getpid())

    def __repr__(self) -> str:
        return f"<FileLock {self._path}>"

    def release(self) -> None:
        """Release the lock and delete the file."""
        if sys.platform == "win32":
            # Windows cannot delete a file that is open, here or elsewhere.
            os.close(self._descriptor)
            with suppress(OSError):
                self._path.unlink()
        else:
            # Delete it before it is unlocked. No other node can lock this file in between.
            with suppress(OSError):
                self._path.unlink()
            os.close(self._descriptor)


def _open_locked(path: Path) -> int:
    while True:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
        try:
            _take(descriptor)
            # The last owner may have deleted the file after we opened it. Then others lock a new file.
            if _is_at(path, descriptor):
                return descriptor
        except (BlockingIOError, PermissionError):
            held = Held(_read_process(descriptor))
            os.close(descriptor)
            raise held from None
        except BaseException:
            os.close(descriptor)
            raise
        os.close(descriptor)


def _is_at(path: Path, descriptor: int) -> bool:
    try:
        return os.path.samestat(path.stat(), os.fstat(descriptor))
    except FileNotFoundError:
        return False


def _read_process(descriptor: int) -> int | None:
    try:
        return int(os.read(descriptor, 20))
    except (OSError, ValueError):
        return None
