"""Checkpoints in the SQLite database that the handler writes to, in the same transactions: each event counts once."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, TypeVar, TypeVarTuple

import trio

from trio_extreme.errors import CheckpointError, InvalidArgument
from trio_extreme.listeners.checkpoints import Checkpoints, RunSync, run_blocking

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_TABLE = """
CREATE TABLE IF NOT EXISTS trio_extreme_checkpoints (name TEXT PRIMARY KEY, checkpoint TEXT NOT NULL)
"""
_LOAD = "SELECT checkpoint FROM trio_extreme_checkpoints WHERE name = ?"
_INSERT = "INSERT OR IGNORE INTO trio_extreme_checkpoints (checkpoint, name) VALUES (?, ?)"
_UPDATE = "UPDATE trio_extreme_checkpoints SET checkpoint = ? WHERE name = ? AND checkpoint = ?"

# The comments make these texts unique. Python caches prepared statements by their text, and SQLite asks `_authorize`
# only while it prepares one: a handler's own COMMIT would get through if it had the text of ours.
_BEGIN = "BEGIN IMMEDIATE /* of the listener */"
_COMMIT = "COMMIT /* of the listener */"
_ROLLBACK = "ROLLBACK /* of the listener */"

_TRANSACTION = 22
"""SQLite's code for BEGIN, COMMIT and ROLLBACK when it asks whether a statement is allowed (SQLITE_TRANSACTION)."""

_RETRY_DELAY = 0.02
_PATIENCE = 60.0
"""Seconds for which another writer may keep the database locked."""
_CLEANUP_TIME = 5.0
"""Seconds for a rollback, and for closing the file. Both normally take milliseconds."""


class SqliteTransaction:
    """What a handler gets to use the database: `handle(event, db)`. It is open until the handler returns.

    Statements run one after another in a thread and raise the errors of `sqlite3`. Their changes are committed together
    with the checkpoint, or not at all. A handler cannot begin or end the transaction (`InvalidArgument`), but it can
    use savepoints. Cancelling a call waits for the statement that is running.
    """

    __slots__ = ("_session",)

    def __init__(self, session: _Session) -> None:
        self._session: _Session | None = session

    def __repr__(self) -> str:
        return f"<SqliteTransaction, {'over' if self._session is None else 'open'}>"

    async def execute(self, sql: str, parameters: Sequence[Any] | Mapping[str, Any] = ()) -> int:
        """Run a statement. Return how many rows it changed, or -1 for a statement that changes no rows."""
        return await self._open.run(_Database.execute, sql, parameters)

    async def executemany(self, sql: str, rows: Iterable[Sequence[Any] | Mapping[str, Any]]) -> int:
        """Run a statement for each of these rows. Return how many rows it changed in total."""
        return await self._open.run(_Database.executemany, sql, list(rows))

    async def fetchall(self, sql: str, parameters: Sequence[Any] | Mapping[str, Any] = ()) -> list[tuple[Any, ...]]:
        """Run a query and return its rows. It sees what the transaction has changed so far."""
        return await self._open.run(_Database.fetchall, sql, parameters)

    @property
    def _open(self) -> _Session:
        if self._session is None:
            raise RuntimeError("this transaction is over: its handler has returned")
        return self._session

    def end(self) -> None:
        """Refuse all further statements: the handler has returned."""
        self._session = None


class SqliteCheckpoints(Checkpoints):
    """A store in an SQLite file, for handlers that write to the same file: `handle(event, db)`.

    The listener begins a transaction, awaits the handler, stores the checkpoint, and commits. An exception or a
    cancellation rolls everything back. So each event counts exactly once in this database, however often the process is
    killed. `setup` is SQL that runs when the file is opened: `CREATE TABLE IF NOT EXISTS …`.

    The file uses a write-ahead log, so other connections can read it at any time. A power failure can undo the last
    transactions together with their checkpoints; their events are then handled again. Several listeners can share the
    file, each with its own name and connection; while a handler is in a transaction, the others wait. `CheckpointError`
    is raised for a file that is damaged or no database, and for a checkpoint that another process has changed.
    """

    def __init__(self, path: str | os.PathLike[str], *, setup: str = "", run_sync: RunSync = run_blocking) -> None:
        if os.fspath(path) in ("", ":memory:"):
            raise InvalidArgument(
                f"path must name a file, not {os.fspath(path)!r}, which is lost when closed; or use MemoryCheckpoints()"
            )
        self._path = Path(path).absolute()
        self._setup = setup
        self._run_sync = run_sync
        self._sessions: dict[str, _Session] = {}

    def __repr__(self) -> str:
        return f"<SqliteCheckpoints {self._path}>"

    @property
    def _identity(self) -> Hashable:
        return self._path.resolve()

    @asynccontextmanager
    async def hold(self, name: str) -> AsyncIterator[None]:
        """Reserve the name, and connect to the database. Raises `CheckpointError` if either is impossible."""
        async with super().hold(name), self._opened(name) as session:
            self._sessions[name] = session
            try:
                yield
            finally:
                del self._sessions[name]

    async def load(self, name: str) -> str | None:
        """Return the text stored last under this name, or None. Raises `CheckpointError` if the file is damaged."""
        if name in self._sessions:
            return await self._sessions[name].run_own(_Database.load)
        async with self._opened(name) as session:
            return await session.run_own(_Database.load)

    async def store(self, name: str, checkpoint: str) -> None:
        """Store this in a transaction of its own. If this is cancelled, the old or the new checkpoint remains."""
        await self.transact(name, checkpoint, _nothing)

    async def transact(
        self, name: str, checkpoint: str | None, work: Callable[[SqliteTransaction], Awaitable[bool]]
    ) -> bool:
        """Await `work` and store the checkpoint, unless it is None, in one transaction. Return what `work` returned.

        The transaction is rolled back if `work` returns False, raises, or is cancelled.
        """
        if name not in self._sessions:
            msg = f"only the holder of checkpoint {name!r} can store it: use async with checkpoints.hold({name!r})"
            raise RuntimeError(msg)
        return await self._sessions[name].transact(checkpoint, work)

    @asynccontextmanager
    async def _opened(self, name: str) -> AsyncIterator[_Session]:
        give_up_at = trio.current_time() + _PATIENCE
        database = await _run_unlocked(self._run_sync, give_up_at, self._path, _Database, self._path, name, self._setup)
        try:
            yield _Session(database, self._run_sync)
        finally:
            with trio.move_on_after(_CLEANUP_TIME, shield=True):
                await self._run_sync(database.close)


async def _nothing(_: SqliteTransaction) -> bool:
    await trio.lowlevel.checkpoint()
    return True


class _Session:
    """One listener's connection to the database, and its transaction."""

    def __init__(self, database: _Database, run_sync: RunSync) -> None:
        self._database = database
        self._run_sync = run_sync
        # A handler can have several tasks that use the transaction.
        self._lock = trio.Lock()

    async def transact(self, checkpoint: str | None, work: Callable[[SqliteTransaction], Awaitable[bool]]) -> bool:
        """Run one transaction, which begins with its first statement."""
        transaction = SqliteTransaction(self)
        done = False
        try:
            done = await work(transaction)
            if done:
                await self.run_own(_Database.commit, checkpoint)
        finally:
            transaction.end()
            if self._database.begun:
                with trio.move_on_after(_CLEANUP_TIME, shield=True):
                    await self.run_own(_Database.roll_back)
        return done

    async def run(self, call: Callable[[_Database, *Ts], T], *args: *Ts) -> T:
        """Run a statement of the handler."""
        return await self._run_alone(self._database.run_for_handler, call, *args)

    async def run_own(self, call: Callable[[_Database, *Ts], T], *args: *Ts) -> T:
        """Run a statement of the listener itself."""
        try:
            return await self._run_alone(call, self._database, *args)
        except sqlite3.Error as error:
            raise _failure(self._database.path, error) from error

    async def _run_alone(self, call: Callable[[*Ts], T], *args: *Ts) -> T:
        give_up_at = trio.current_time() + _PATIENCE
        async with self._lock:
            return await _run_unlocked(self._run_sync, give_up_at, self._database.path, call, *args)


async def _run_unlocked(run_sync: RunSync, give_up_at: float, path: Path, call: Callable[[*Ts], T], *args: *Ts) -> T:
    """Run this in a thread, again and again while another connection has the database locked."""
    while True:
        try:
            return await run_sync(call, *args)
        except _Locked as locked:
            if trio.current_time() >= give_up_at:
                raise _failure(path, locked.error) from locked.error
        # Waiting here, and not in SQLite, keeps no thread busy.
        await trio.sleep(_RETRY_DELAY)


class _Locked(Exception):
    """Another connection is writing, so the transaction was not begun, or the file not opened."""

    def __init__(self, error: sqlite3.Error) -> None:
        super().__init__(error)
        self.error = error


class _Database:
    """The blocking part: its methods are called in threads, one at a time."""

    def __init__(self, path: Path, name: str, setup: str) -> None:
        self.path = path
        self.begun = False
        self._name = name
        # The checkpoint that we stored last. If there is another one, a second listener runs with the same name.
        self._known: str | None = None
        self._is_handler = False
        self._refused = False
        self._db = _open(path, setup)
        self._db.set_authorizer(self._authorize)

    def close(self) -> None:
        """Close the file. An open transaction is rolled back."""
        self._db.close()

    def load(self) -> str | None:
        """Return the stored checkpoint, or None."""
        row = self._db.execute(_LOAD, [self._name]).fetchone()
        self._known = None if row is None else row[0]
        return self._known

    def run_for_handler(self, call: Callable[[_Database, *Ts], T], *args: *Ts) -> T:
        """Run a statement of the handler inside the transaction."""
        self._begin()
        self._is_handler, self._refused = True, False
        try:
            return call(self, *args)
        except sqlite3.DatabaseError as error:
            if self._refused:
                msg = "sql: the listener begins and ends the transaction: return to commit it, raise to roll it back"
                raise InvalidArgument(msg) from error
            raise
        finally:
            self._is_handler = False

    def execute(self, sql: str, parameters: Sequence[Any] | Mapping[str, Any]) -> int:
        """Run a statement."""
        with closing(self._db.execute(sql, parameters)) as cursor:
            return cursor.rowcount

    def executemany(self, sql: str, rows: list[Sequence[Any] | Mapping[str, Any]]) -> int:
        """Run a statement for each of these rows."""
        with closing(self._db.executemany(sql, rows)) as cursor:
            return cursor.rowcount

    def fetchall(self, sql: str, parameters: Sequence[Any] | Mapping[str, Any]) -> list[tuple[Any, ...]]:
        """Run a query and return its rows."""
        with closing(self._db.execute(sql, parameters)) as cursor:
            return cursor.fetchall()

    def commit(self, checkpoint: str | None) -> None:
        """Commit the transaction, with this checkpoint unless it is None."""
        if checkpoint is None and not self.begun:
            return
        self._begin()
        if checkpoint is not None:
            sql, known = (_INSERT, []) if self._known is None else (_UPDATE, [self._known])
            if self._db.execute(sql, [checkpoint, self._name, *known]).rowcount != 1:
                raise CheckpointError(
                    f"checkpoint {self._name!r} in {self.path} was changed by another listener with the same name, "
                    "perhaps in another process; stop one of them, or give each a name= of its own if their handlers "
                    "differ"
                )
        self._db.execute(_COMMIT)
        self.begun = False
        if checkpoint is not None:
            self._known = checkpoint

    def roll_back(self) -> None:
        """Undo the transaction."""
        self.begun = False
        if self._db.in_transaction:
            self._db.execute(_ROLLBACK)

    def _begin(self) -> None:
        if self.begun:
            if not self._db.in_transaction:
                # `INSERT OR ROLLBACK` does that, and so does a full disk.
                raise sqlite3.OperationalError(f"{self.path}: a statement of the handler rolled its transaction back")
            return
        try:
            self._db.execute(_BEGIN)
        except sqlite3.OperationalError as error:
            if _is_locked(error):
                raise _Locked(error) from None
            raise
        self.begun = True

    def _authorize(self, action: int, *_: object) -> int:
        if self._is_handler and action == _TRANSACTION:
            self._refused = True
            return sqlite3.SQLITE_DENY
        return sqlite3.SQLITE_OK


def _open(path: Path, setup: str) -> sqlite3.Connection:
    try:
        db = sqlite3.connect(path, timeout=0, isolation_level=None, check_same_thread=False)
        try:
            # After a power failure the log contains only whole transactions, so there is no need to wait for the disk.
            db.executescript(f"PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; {_TABLE}")
            try:
                db.executescript(setup)
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
                    raise
                raise InvalidArgument(f"setup: {error}") from error
            # `setup` may have changed it.
            db.execute("PRAGMA busy_timeout = 0")
        except BaseException:
            db.close()
            raise
    except sqlite3.Error as error:
        if _is_locked(error):
            raise _Locked(error) from None
        raise _failure(path, error) from error
    return db


def _is_locked(error: sqlite3.Error) -> bool:
    return getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY


def _failure(path: Path, error: sqlite3.Error) -> CheckpointError:
    if getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
        msg = f"{path} is damaged, or no SQLite database ({error}): restore a backup, or name another file"
    elif not path.parent.is_dir():
        msg = f"{path} cannot be used, because its folder does not exist: create {path.parent}"
    else:
        msg = f"{path} cannot be used ({error}): check its disk, its permissions, and who else writes to it"
    return CheckpointError(msg)
