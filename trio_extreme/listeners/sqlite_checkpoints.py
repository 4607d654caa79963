"""Checkpoints in the SQLite database that the handler writes to, in the same transactions: each event counts once."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, closing, nullcontext
from pathlib import Path
from typing import Any, TypeVar, TypeVarTuple

import trio

from trio_extreme.errors import CheckpointError, InvalidArgument
from trio_extreme.listeners.checkpoints import Checkpoints, RunSync, run_blocking

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_TABLE = "CREATE TABLE IF NOT EXISTS trio_extreme_checkpoints (name TEXT PRIMARY KEY, checkpoint TEXT NOT NULL)"
_LOAD = "SELECT checkpoint FROM trio_extreme_checkpoints WHERE name = ?"
_INSERT = "INSERT OR IGNORE INTO trio_extreme_checkpoints (checkpoint, name) VALUES (?, ?)"
_UPDATE = "UPDATE trio_extreme_checkpoints SET checkpoint = ? WHERE name = ? AND checkpoint = ?"

# The comments make these texts unique. Python caches prepared statements by their text, and SQLite asks `_authorize`
# only while it prepares one: a handler's own COMMIT would get through if it had the text of ours.
_BEGIN = "BEGIN IMMEDIATE /* of the listener */"
_COMMIT = "COMMIT /* of the listener */"
_ROLLBACK = "ROLLBACK /* of the listener */"

_RETRY_DELAY = 0.02
_LOCK_TIMEOUT = 60.0
"""Seconds for which another writer may keep the database locked."""
_CLEANUP_TIME = 5.0
"""Seconds for a rollback, and for closing the file. Both normally take milliseconds."""


class SqliteTransaction:
    """A handler's access to the database: `handle(event, db)`. It is open until the handler returns.

    Statements run one after another in a thread and raise the errors of `sqlite3`. Their changes are committed together
    with the checkpoint, or not at all. A handler cannot begin or end the transaction (`InvalidArgument`), but it can
    use savepoints. Cancelling a call waits for the statement that is running.
    """

    __slots__ = ("_database",)

    def __init__(self, database: _Database) -> None:
        self._database: _Database | None = database

    def __repr__(self) -> str:
        return f"<SqliteTransaction, {'over' if self._database is None else 'open'}>"

    async def execute(self, sql: str, parameters: Sequence[Any] | Mapping[str, Any] = ()) -> int:
        """Run a statement. Return how many rows it changed, or -1 for a statement that changes no rows."""
        return await self._run(lambda cursor: cursor.execute(sql, parameters).rowcount)

    async def executemany(self, sql: str, rows: Iterable[Sequence[Any] | Mapping[str, Any]]) -> int:
        """Run a statement for each of these rows. Return how many rows it changed in total."""
        rows = list(rows)
        return await self._run(lambda cursor: cursor.executemany(sql, rows).rowcount)

    async def fetchall(self, sql: str, parameters: Sequence[Any] | Mapping[str, Any] = ()) -> list[tuple[Any, ...]]:
        """Run a query and return its rows. It sees what the transaction has changed so far."""
        return await self._run(lambda cursor: cursor.execute(sql, parameters).fetchall())

    async def _run(self, statement: Callable[[sqlite3.Cursor], T]) -> T:
        if self._database is None:
            raise RuntimeError("this transaction is over: its handler has returned")
        return await self._database.run(self._database.execute, statement)

    def end(self) -> None:
        """Refuse all further statements: the handler has returned."""
        self._database = None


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
        self._databases: dict[str, _Database] = {}

    def __repr__(self) -> str:
        return f"<SqliteCheckpoints {self._path}>"

    @property
    def _identity(self) -> Hashable:
        return self._path.resolve()

    @asynccontextmanager
    async def hold(self, name: str) -> AsyncIterator[None]:
        """Reserve the name, and connect to the database. Raises `CheckpointError` if either is impossible."""
        async with super().hold(name), self._open(name) as database:
            self._databases[name] = database
            try:
                yield
            finally:
                del self._databases[name]

    async def load(self, name: str) -> str | None:
        """Return the text stored last under this name, or None. Raises `CheckpointError` if the file is damaged."""
        held = self._databases.get(name)
        async with self._open(name) if held is None else nullcontext(held) as database:
            return await database.run_own(database.load)

    async def store(self, name: str, checkpoint: str) -> None:
        """Store this in a transaction of its own. If this is cancelled, the old or the new checkpoint remains."""
        await self.transact(name, checkpoint, _nothing)

    async def transact(
        self, name: str, checkpoint: str | None, work: Callable[[SqliteTransaction], Awaitable[bool]]
    ) -> bool:
        """Await `work` and store the checkpoint, unless it is None, in one transaction. Return what `work` returned.

        The transaction is rolled back if `work` returns False, raises, or is cancelled.
        """
        if name not in self._databases:
            msg = f"only the holder of checkpoint {name!r} can store it: use async with checkpoints.hold({name!r})"
            raise RuntimeError(msg)
        database = self._databases[name]
        transaction = SqliteTransaction(database)
        try:
            done = await work(transaction)
            if done:
                await database.run_own(database.commit, checkpoint)
        finally:
            transaction.end()
            if database.begun:
                with trio.move_on_after(_CLEANUP_TIME, shield=True):
                    await database.run_own(database.roll_back)
        return done

    @asynccontextmanager
    async def _open(self, name: str) -> AsyncIterator[_Database]:
        database = _Database(self._path, name, self._run_sync)
        await database.run_own(database.open, self._setup)
        try:
            yield database
        finally:
            with trio.move_on_after(_CLEANUP_TIME, shield=True):
                await self._run_sync(database.close)


async def _nothing(_: SqliteTransaction) -> bool:
    await trio.lowlevel.checkpoint()
    return True


class _Database:
    """One listener's connection. Its plain methods block: call them through `run` or `run_own`."""

    def __init__(self, path: Path, name: str, run_sync: RunSync) -> None:
        #: A transaction begins with its first statement.
        self.begun = False
        self._path = path
        self._name = name
        self._run_sync = run_sync
        # A handler can have several tasks that use the transaction.
        self._lock = trio.Lock()
        # The checkpoint that we saw last. If the file has another one, a second listener runs with the same name.
        self._known: str | None = None
        self._in_handler = False

    async def run(self, method: Callable[[*Ts], T], *args: *Ts) -> T:
        """Call a method in a thread. Retry while another connection's lock keeps the transaction from beginning."""
        deadline = trio.current_time() + _LOCK_TIMEOUT
        async with self._lock:
            while True:
                try:
                    return await self._run_sync(method, *args)
                except sqlite3.Error as error:
                    if self.begun or _code(error) != sqlite3.SQLITE_BUSY:
                        raise
                    if trio.current_time() >= deadline:
                        raise _failure(self._path, error) from error
                # Waiting here, and not in SQLite, keeps no thread busy.
                await trio.sleep(_RETRY_DELAY)

    async def run_own(self, method: Callable[[*Ts], T], *args: *Ts) -> T:
        """Like `run`, for statements that are not the handler's: their errors become `CheckpointError`."""
        try:
            return await self.run(method, *args)
        except sqlite3.Error as error:
            raise _failure(self._path, error) from error

    def open(self, setup: str) -> None:
        self._db = db = sqlite3.connect(self._path, timeout=0, isolation_level=None, check_same_thread=False)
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
            db.set_authorizer(self._authorize)
            self.load()
        except BaseException:
            db.close()
            raise

    def close(self) -> None:
        self._db.close()

    def load(self) -> str | None:
        row = self._db.execute(_LOAD, [self._name]).fetchone()
        self._known = None if row is None else row[0]
        return self._known

    def execute(self, statement: Callable[[sqlite3.Cursor], T]) -> T:
        """Run a statement of the handler inside the transaction."""
        self._begin()
        self._in_handler = True
        try:
            with closing(self._db.cursor()) as cursor:
                return statement(cursor)
        except sqlite3.DatabaseError as error:
            if _code(error) == sqlite3.SQLITE_AUTH:
                msg = "sql: the listener begins and ends the transaction: return to commit it, raise to roll it back"
                raise InvalidArgument(msg) from error
            raise
        finally:
            self._in_handler = False

    def commit(self, checkpoint: str | None) -> None:
        """Commit the transaction, with this checkpoint unless it is None."""
        if checkpoint is None and not self.begun:
            return
        self._begin()
        if checkpoint is not None:
            sql, known = (_INSERT, []) if self._known is None else (_UPDATE, [self._known])
            if self._db.execute(sql, [checkpoint, self._name, *known]).rowcount != 1:
                raise CheckpointError(
                    f"checkpoint {self._name!r} in {self._path} was changed by another listener with the same name, "
                    "perhaps in another process; stop one of them, or give each a name= of its own if their handlers "
                    "differ"
                )
        self._db.execute(_COMMIT)
        self.begun = False
        if checkpoint is not None:
            self._known = checkpoint

    def roll_back(self) -> None:
        self.begun = False
        if self._db.in_transaction:
            self._db.execute(_ROLLBACK)

    def _begin(self) -> None:
        if not self.begun:
            self._db.execute(_BEGIN)
            self.begun = True
        elif not self._db.in_transaction:
            # `INSERT OR ROLLBACK` does that, and so does a full disk.
            raise sqlite3.OperationalError(f"{self._path}: a statement of the handler rolled its transaction back")

    def _authorize(self, action: int, *_: object) -> int:
        return sqlite3.SQLITE_DENY if self._in_handler and action == sqlite3.SQLITE_TRANSACTION else sqlite3.SQLITE_OK


def _code(error: sqlite3.Error) -> int:
    """Return SQLite's primary result code, or 0 for an error that Python raised."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def _failure(path: Path, error: sqlite3.Error) -> CheckpointError:
    if _code(error) in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
        msg = f"{path} is damaged, or no SQLite database ({error}): restore a backup, or name another file"
    elif not path.parent.is_dir():
        msg = f"{path} cannot be used, because its folder does not exist: create {path.parent}"
    else:
        msg = f"{path} cannot be used ({error}): check its disk, its permissions, and who else writes to it"
    return CheckpointError(msg)
