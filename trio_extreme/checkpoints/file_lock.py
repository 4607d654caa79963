"""A lock on a file, which the operating system releases when its process ends."""

import sqlite3
from pathlib import Path

from trio_extreme.errors import CheckpointError


class FileLock:
    """An exclusive lock on an empty file, which is created if it is missing and is never removed.

    SQLite does the locking: it knows the calls of each operating system, and keeps two locks of one process apart.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection: sqlite3.Connection | None = None

    def try_acquire(self) -> bool:
        """Take the lock if it is free. Return whether this object has it. It blocks, but never waits for the lock."""
        if self._connection is not None:
            return True
        try:
            self._connection = sqlite3.connect(self._path, timeout=0, isolation_level=None, check_same_thread=False)
            # Without a journal, a killed process leaves no second file.
            self._connection.executescript("PRAGMA journal_mode = MEMORY; BEGIN EXCLUSIVE")
        except sqlite3.Error as error:
            self.release()
            if error.sqlite_errorcode == sqlite3.SQLITE_BUSY:
                return False
            msg = f"{self._path} cannot be locked ({error}): check that its folder exists, and its permissions"
            raise CheckpointError(msg) from error
        return True

    def release(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
