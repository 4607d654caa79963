"""The SQLite file in which a node keeps its log: its format, and the checks before it is opened.

Rule 1: a file that cannot be used is refused with a sentence that names it, and is not written to. That is why it is
checked before it is opened for writing: SQLite would repair or extend what it finds.
Rule 2: a new file appears complete: it is created under another name and renamed.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from struct import Struct
from typing import NamedTuple

from trio_extreme.embedded.storage.lock import FileLock, Held
from trio_extreme.embedded.storage.storage import StorageError
from trio_extreme.embedded.versions import ALL_VERSIONS, ServerVersion

APPLICATION = 0x54724578
"""SQLite's `application_id` of our files: "TrEx"."""
FORMAT = 1
"""SQLite's `user_version` of our files: the number of the schema below. Every released format can be opened."""

EVENTS = (
    *("stream", "number", "id", "type", "written", "prepare_begin", "prepare_end", "commit_begin", "commit_end"),
    "field",
)
"""The columns of `events`: the fields of a `Record`, with `streams.id` instead of the stream's name."""

_SCHEMA = f"""
CREATE TABLE streams (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE);
CREATE TABLE events ({", ".join(EVENTS)});
CREATE UNIQUE INDEX events_by_number ON events (stream, number);
CREATE UNIQUE INDEX events_by_place ON events (commit_begin, prepare_begin);
CREATE TABLE marks (position INTEGER PRIMARY KEY, transaction_id INTEGER NOT NULL, data BLOB NOT NULL);
CREATE INDEX marks_by_transaction ON marks (transaction_id, position) WHERE transaction_id > 0;
CREATE TABLE log (version TEXT NOT NULL, "end" INTEGER NOT NULL, last INTEGER NOT NULL);
"""
"""`log` has one row. The columns of `events` have no type, so SQLite uses its indexes only for values that have none
either: compare `events.stream` with `+streams.id`, not with `streams.id`."""

_HEADER = Struct(">16sHB9xI28xI4xI28x")
"""Magic, page size, write version, pages, user_version, application_id: https://sqlite.org/fileformat.html, 1.3."""
_MAGIC = b"SQLite format 3\0"
_WITH_LOG = 2
"""The write version of a file that has had a write-ahead log."""
_BUSY_TIMEOUT = 5.0
"""Seconds to wait for another program that is reading the file."""
_CACHE_KIB = 16 * 1024


class Heads(NamedTuple):
    """The state of the log when a file is opened."""

    end: int
    last: int
    #: The highest `streams.id`.
    streams: int


class StoreFile:
    """The locked file of one node. Raises `StorageError` if it cannot be used."""

    def __init__(self, path: Path, version: ServerVersion) -> None:
        #: Symbolic links are resolved, so that all of them share one lock.
        self.path = path.resolve()
        self._lock = _lock(self.path)
        try:
            if _is_new(self.path):
                _create(self.path, version)
            else:
                _check(self.path, version)
            self._identity = self.path.stat()
        except BaseException:
            self.release()
            raise

    def __repr__(self) -> str:
        return f"<StoreFile {self.path}>"

    def release(self) -> None:
        """Unlock the file. Close all connections to it first."""
        self._lock.release()

    def connect(self, *, writes: bool) -> sqlite3.Connection:
        """Return a connection that any thread may use, one at a time."""
        try:
            db = sqlite3.connect(_uri(self.path, "rw"), timeout=_BUSY_TIMEOUT, uri=True, check_same_thread=False)
            db.isolation_level = None
            try:
                self._set_up(db, writes=writes)
            except BaseException:
                db.close()
                raise
        except sqlite3.Error as error:
            raise failure(self.path, error) from error
        return db

    def _set_up(self, db: sqlite3.Connection, *, writes: bool) -> None:
        db.execute(f"PRAGMA cache_size = -{_CACHE_KIB}")
        if not writes:
            db.execute("PRAGMA query_only = ON")
            return
        (mode,) = db.execute("PRAGMA journal_mode = WAL").fetchone()
        if mode != "wal":
            raise StorageError(f"{self.path} cannot have a write-ahead log: put it on a local disk", str(self.path))
        # A commit survives a power cut. macOS needs `fullfsync` for that.
        for pragma in ("synchronous = FULL", "fullfsync = ON", "checkpoint_fullfsync = ON"):
            db.execute(f"PRAGMA {pragma}")

    def check_in_place(self) -> None:
        """Raise `StorageError` if the file was moved, deleted or replaced: what is written to it would be lost."""
        try:
            in_place = os.path.samestat(self.path.stat(), self._identity)
        except OSError:
            in_place = False
        if not in_place:
            msg = f"{self.path} was moved or deleted while the node was using it: put it back and start the node again"
            raise StorageError(msg, str(self.path))


def read_heads(db: sqlite3.Connection) -> Heads:
    """Return where the log ends and how many streams there are."""
    ((end, last),) = db.execute('SELECT "end", last FROM log')
    ((streams,),) = db.execute("SELECT ifnull(max(id), 0) FROM streams")
    return Heads(end, last, streams)


def failure(path: Path, error: sqlite3.Error) -> StorageError:
    """Return the error to raise for an SQLite error in a file that passed the checks."""
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
        return _damaged(path, str(error))
    if code == sqlite3.SQLITE_FULL:
        msg = f"the disk of {path} is full ({error}): free some space and open it again; no acknowledged event is lost"
    else:
        msg = f"{path} cannot be used ({error}): check its disk and permissions; no acknowledged event is lost"
    return StorageError(msg, str(path))


def _damaged(path: Path, why: str) -> StorageError:
    return StorageError(f"{path} is damaged ({why}): {_restore_backup(path)}, or name another file", str(path))


def _restore_backup(path: Path) -> str:
    # SQLite would apply an old write-ahead log to the backup.
    return f"delete {path.name}-wal and {path.name}-shm if they exist and put a backup in its place"


def _lock(path: Path) -> FileLock:
    try:
        return FileLock(_beside(path, ".lock"))
    except Held as held:
        who = "" if held.process is None else f", process {held.process}"
        msg = f"{path} is in use by another node{who}: stop that node, or name another file"
    except OSError as error:
        msg = f"{path} cannot be locked ({error.strerror}): name a file in a folder that can be written to"
    raise StorageError(msg, str(path)) from None


def _is_new(path: Path) -> bool:
    """Return whether the file has to be created. SQLite would apply a write-ahead log that is left to the new file."""
    if _size(path):
        return False
    if _size(_beside(path, "-wal")):
        log = f"{path.name}-wal"
        msg = f"{path} is missing, but its write-ahead log {log} is there: put the file back, or delete {log}"
        raise StorageError(msg, str(path))
    return True


def _beside(path: Path, ending: str) -> Path:
    return path.with_name(path.name + ending)


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0


def _create(path: Path, version: ServerVersion) -> None:
    draft = _beside(path, ".new")
    try:
        draft.unlink(missing_ok=True)
        with closing(sqlite3.connect(draft)) as db:
            # No journal on the disk: an unfinished draft is deleted.
            db.executescript(f"PRAGMA journal_mode = MEMORY; PRAGMA fullfsync = ON; BEGIN; {_SCHEMA}")
            db.execute("INSERT INTO log VALUES (?, 0, 0)", (version.short,))
            db.execute(f"PRAGMA application_id = {APPLICATION}")
            db.execute(f"PRAGMA user_version = {FORMAT}")
            db.commit()
        draft.replace(path)
        if os.name == "posix":
            # The new name survives a power cut. Windows does that by itself.
            folder = os.open(path.parent, os.O_RDONLY)
            try:
                os.fsync(folder)
            finally:
                os.close(folder)
    except (OSError, sqlite3.Error) as error:
        msg = f"{path} cannot be created ({error}): check its disk and permissions, or name another file"
        raise StorageError(msg, str(path)) from error


def _check(path: Path, version: ServerVersion) -> None:
    """Check a file without writing to it."""
    has_log = _size(_beside(path, "-wal")) > 0
    _check_header(path, has_log=has_log)
    # After a crash, the file is complete only together with its write-ahead log. If there is none, `immutable` keeps
    # SQLite from creating one.
    mode = "ro" if has_log else "ro&immutable=1"
    try:
        with closing(sqlite3.connect(_uri(path, mode), timeout=_BUSY_TIMEOUT, uri=True)) as db:
            _check_tables(path, db)
            row = db.execute("SELECT version FROM log").fetchone()
    except sqlite3.Error as error:
        raise failure(path, error) from error
    if row is None:
        raise _damaged(path, "its log table is empty")
    # Servers differ in the number that marks a soft-deleted stream.
    stored = ALL_VERSIONS.get(row[0])
    if stored is None or stored.tombstone != version.tombstone:
        msg = f"{path} was written as Event Store {row[0]}: open it as that version, not as {version.short}"
        raise StorageError(msg, str(path))


def _check_header(path: Path, *, has_log: bool) -> None:
    try:
        # As SQLite will open it: that fails for a read-only file.
        with path.open("r+b") as file:
            header = file.read(_HEADER.size)
            status = os.fstat(file.fileno())
    except OSError as error:
        msg = f"{path} cannot be written to ({error.strerror}): check its permissions, or name another file"
        raise StorageError(msg, str(path)) from None
    if len(header) < _HEADER.size or not header.startswith(_MAGIC):
        advice = f"name another file, or {_restore_backup(path)}"
        raise StorageError(f"{path} is not the file of a node, or its beginning is damaged: {advice}", str(path))
    _, page_size, write_version, pages, format_, application = _HEADER.unpack(header)
    if application != APPLICATION:
        raise StorageError(f"{path} is the database of another program: name another file", str(path))
    if format_ > FORMAT:
        msg = f"{path} has format {format_}, and this release knows {FORMAT}: open it with the release that wrote it"
        raise StorageError(msg, str(path))
    if status.st_nlink > 1:
        # Two nodes could open it under two names, each with its own lock and write-ahead log.
        msg = f"{path} has {status.st_nlink} names (hard links), and a node's file must have one: open a copy of it"
        raise StorageError(msg, str(path))
    if has_log and write_version < _WITH_LOG:
        old = f"{path.name}-wal and {path.name}-shm"
        msg = f"{path} is a backup, and {old} belong to the file that was here before: delete these two"
        raise StorageError(msg, str(path))
    expected = pages * (page_size if page_size > 1 else 65_536)
    # The write-ahead log may hold the missing pages.
    if status.st_size < expected and not has_log:
        raise _damaged(path, f"it has {status.st_size:,} bytes instead of {expected:,}")


def _check_tables(path: Path, db: sqlite3.Connection) -> None:
    with closing(sqlite3.connect(":memory:")) as model:
        model.executescript(_SCHEMA)
        missing = _tables(model) - _tables(db)
    if missing:
        raise _damaged(path, f"its {min(missing)[0]} is missing or has other columns")


def _tables(db: sqlite3.Connection) -> set[tuple[str, str]]:
    """Return names and definitions. Indexes that SQLite makes by itself have no definition."""
    return set(db.execute("SELECT name, sql FROM sqlite_master WHERE sql IS NOT NULL"))


def _uri(path: Path, mode: str) -> str:
    return f"{path.as_uri()}?mode={mode}"
