"""Checkpoints in the SQLite database that the handler writes to, in the same transactions: each event counts once."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, closing, suppress
from hashlib import sha256
from pathlib import Path
from typing import Any, TypeVar, TypeVarTuple

import trio

from trio_extreme.checkpoints.file_lock import FileLock
from trio_extreme.checkpoints.sql import (
    CLEANUP_TIME,
    COLUMNS,
    OWN_TRANSACTION,
    TABLE_NAME,
    Move,
    Session,
    SqlCheckpoints,
    SqlTransaction,
    State,
)
from trio_extreme.checkpoints.threads import RunSync, run_blocking
from trio_extreme.checkpoints.transactional import RollBack
from trio_extreme.errors import CheckpointError, InvalidArgument

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_CREATE = f"CREATE TABLE IF NOT EXISTS {TABLE_NAME} {COLUMNS}"
_LOAD = "SELECT checkpoint FROM trio_extreme_checkpoints WHERE name = ?"
_INSERT = "INSERT OR IGNORE INTO trio_extreme_checkpoints (checkpoint, name) VALUES (?, ?)"
_UPDATE = "UPDATE trio_extreme_checkpoints SET checkpoint = ? WHERE name = ? AND checkpoint = ?"
_REPLACE = "INSERT OR REPLACE INTO trio_extreme_checkpoints (checkpoint, name) VALUES (?, ?)"

# The comments make these texts unique. Python caches prepared statements by their text, and SQLite asks `_authorize`
# only while it prepares one: a handler's own COMMIT would get through if it had the text of ours.
_BEGIN = "BEGIN IMMEDIATE /* of the listener */"
_COMMIT = "COMMIT /* of the listener */"
_ROLLBACK = "ROLLBACK /* of the listener */"

_RETRY_DELAY = 0.02
_LOCK_TIMEOUT = 60.0
"""Seconds for which another writer may keep the database locked."""

FAILURES_OF_FILE = {
    sqlite3.SQLITE_CANTOPEN,
    sqlite3.SQLITE_CORRUPT,
    sqlite3.SQLITE_FULL,
    sqlite3.SQLITE_IOERR,
    sqlite3.SQLITE_NOTADB,
    sqlite3.SQLITE_READONLY,
}


class SqliteTransaction(SqlTransaction):
    """A handler's access to the database: `handle(event, db)`. It is open until the handler returns.

    Statements run one after another in a thread and raise the errors of `sqlite3`. Their changes are committed together
    with the checkpoint, or not at all. A handler cannot begin or end the transaction (`InvalidArgument`), but it can
    use savepoints. Cancelling a call waits for the statement that is running.
    """

    __slots__ = ()

    async def execute(self, sql: str, parameters: Sequence[Any] | Mapping[str, Any] = ()) -> int:
        """Run a statement. Return how many rows it changed, or -1 for a statement that changes no rows."""
        return await self.run(_with_cursor, lambda cursor: cursor.execute(sql, parameters).rowcount)

    async def executemany(self, sql: str, rows: Iterable[Sequence[Any] | Mapping[str, Any]]) -> int:
        """Run a statement for each of these rows. Return how many rows it changed in total."""
        rows = list(rows)
        return await self.run(_with_cursor, lambda cursor: cursor.executemany(sql, rows).rowcount)

    async def fetchall(self, sql: str, parameters: Sequence[Any] | Mapping[str, Any] = ()) -> list[tuple[Any, ...]]:
        """Run a query and return its rows. It sees what the transaction has changed so far."""
        return await self.run(_with_cursor, lambda cursor: cursor.execute(sql, parameters).fetchall())


def _with_cursor(connection: sqlite3.Connection, statement: Callable[[sqlite3.Cursor], T]) -> T:
    with closing(connection.cursor()) as cursor:
        return statement(cursor)


class SqliteCheckpoints(SqlCheckpoints[SqliteTransaction]):
    """A store in an SQLite file, for handlers that write to the same file: `handle(event, db)`.

    The listener begins a transaction, awaits the handler, stores the checkpoint, and commits. An exception or a
    cancellation rolls everything back. So each event counts exactly once in this database, however often the process is
    killed. `setup` is SQL that runs when the file is opened: `CREATE TABLE IF NOT EXISTS …`.

    The file uses a write-ahead log, so other connections can read it at any time. A power failure can undo the last
    transactions together with their checkpoints; their events are then handled again. Several listeners can share the
    file, each with its own name and connection; while a handler is in a transaction, the others wait. `CheckpointError`
    is raised for a file that is damaged or no database, and for a checkpoint that another process has changed.
    A listener with `standby=True` locks an empty file next to the database.
    """

    _transaction_class = SqliteTransaction

    def __init__(self, path: str | os.PathLike[str], *, setup: str = "", run_sync: RunSync = run_blocking) -> None:
        if os.fspath(path) in ("", ":memory:"):
            raise InvalidArgument(
                f"path must name a file, not {os.fspath(path)!r}, which is lost when closed; or use MemoryCheckpoints()"
            )
        super().__init__()
        self._path = Path(path).absolute()
        self._setup = setup
        self._run_sync = run_sync

    def __repr__(self) -> str:
        return f"<SqliteCheckpoints {self._path}>"

    @property
    def _identity(self) -> Hashable:
        return self._path.resolve()

    async def replace(self, db: SqliteTransaction, name: str, checkpoint: str) -> str | None:
        """Write a checkpoint in this transaction, and return the one that was stored before, or None."""
        rows = await db.fetchall(_LOAD, [name])
        await db.execute(_REPLACE, [checkpoint, name])
        return rows[0][0] if rows else None

    async def transact(
        self, name: str, checkpoint: str | None, work: Callable[[SqliteTransaction], Awaitable[bool]]
    ) -> bool:
        """Await `work` and store the checkpoint, unless it is None, in one transaction. Return what `work` returned.

        The transaction is rolled back if `work` returns False, raises, or is cancelled.
        """
        session = self._holder(name)
        move = None if checkpoint is None else Move(session.known, checkpoint)
        done = False
        with suppress(RollBack):
            async with session.transaction(SqliteTransaction(session), move) as db:
                done = await work(db)
                if not done:
                    raise RollBack
        return done  # noqa: ASYNC910 - `work` was awaited

    @asynccontextmanager
    async def _open(self, name: str) -> AsyncIterator[Session]:
        session = _SqliteSession(name, self, self._path, self._run_sync)
        await session.open(self._setup)
        try:
            yield session
        finally:
            with trio.move_on_after(CLEANUP_TIME, shield=True):
                await session.close()


class _SqliteSession(Session):
    driver_error = sqlite3.Error

    def __init__(self, name: str, store: SqliteCheckpoints, path: Path, run_sync: RunSync) -> None:
        super().__init__(name, store)
        self._path = path
        self._run_sync = run_sync
        self._in_handler = False
        self._lock = FileLock(Path(f"{path.resolve()}.{sha256(name.encode()).hexdigest()[:16]}.lock"))

    async def open(self, setup: str) -> None:
        await self._run_own(self._connect, setup)

    async def close(self) -> None:
        try:
            await self._run_own(self._db.close)
        finally:
            self._lock.release()

    async def try_lock(self) -> bool:
        return await self._run_own(self._lock.try_acquire)

    async def _run(self, method: Callable[[*Ts], T], *args: *Ts) -> T:
        """Call a method in a thread. Retry while another connection's lock keeps the transaction from beginning."""
        deadline = trio.current_time() + _LOCK_TIMEOUT
        async with self._turn:
            while True:
                try:
                    return await self._run_sync(method, *args)
                except sqlite3.Error as error:
                    if (
                        self._state is State.BEGUN
                        or code_of(error) != sqlite3.SQLITE_BUSY
                        or trio.current_time() >= deadline
                    ):
                        raise
                # Waiting here, and not in SQLite, keeps no thread busy.
                await trio.sleep(_RETRY_DELAY)

    def _is_failure_of_database(self, error: Exception) -> bool:
        return code_of(error) in FAILURES_OF_FILE

    def _explain(self, error: Exception) -> CheckpointError:
        path = self._path
        if code_of(error) in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
            msg = f"{path} is damaged, or no SQLite database ({error}): restore a backup, or name another file"
        elif not path.parent.is_dir():
            msg = f"{path} cannot be used, because its folder does not exist: create {path.parent}"
        else:
            msg = f"{path} cannot be used ({error}): check its disk, its permissions, and who else writes to it"
        return CheckpointError(msg)

    def _connect(self, setup: str) -> None:
        self._db = db = sqlite3.connect(self._path, timeout=0, isolation_level=None, check_same_thread=False)
        try:
            # After a power failure the log contains only whole transactions, so there is no need to wait for the disk.
            db.executescript(f"PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; {_CREATE}")
            try:
                db.executescript(setup)
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
                    raise
                raise InvalidArgument(f"setup: {error}") from error
            # `setup` may have changed it.
            db.execute("PRAGMA busy_timeout = 0")
            db.set_authorizer(self._authorize)
            self._load()
        except BaseException:
            db.close()
            raise

    def _select(self) -> str | None:
        row = self._db.execute(_LOAD, [self.name]).fetchone()
        return None if row is None else row[0]

    def _update(self, move: Move) -> bool:
        sql, old = (_INSERT, []) if move.old is None else (_UPDATE, [move.old])
        return self._db.execute(sql, [move.new, self.name, *old]).rowcount == 1

    def _call(self, function: Callable[[Any], T]) -> T:
        self._check_transaction()
        self._in_handler = True
        try:
            return function(self._db)
        except sqlite3.DatabaseError as error:
            if code_of(error) == sqlite3.SQLITE_AUTH:
                raise InvalidArgument(OWN_TRANSACTION) from error
            raise
        finally:
            self._in_handler = False

    def _begin(self) -> None:
        self._db.execute(_BEGIN)

    def _commit(self) -> None:
        self._check_transaction()
        self._db.execute(_COMMIT)

    def _roll_back(self) -> None:
        if self._db.in_transaction:
            self._db.execute(_ROLLBACK)

    def _check_transaction(self) -> None:
        if not self._db.in_transaction:
            # `INSERT OR ROLLBACK` does that.
            raise sqlite3.OperationalError(f"{self._path}: a statement of the handler rolled its transaction back")

    def _authorize(self, action: int, *_: object) -> int:
        return sqlite3.SQLITE_DENY if self._in_handler and action == sqlite3.SQLITE_TRANSACTION else sqlite3.SQLITE_OK


def code_of(error: Exception) -> int:
    """Return SQLite's primary result code, or 0 for an error that Python raised."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF
