"""Runs `configure` on a new connection to SQLite, and `setup` if it is due (`setup_runs.py`). Everything blocks.

Rule 1: a `setup` that is not due needs no write lock, so a listener starts while another one's handler writes.
Rule 2: `setup` and its record are one transaction. A failure, a lock or a second process cannot make a part run twice.
Rule 3: `setup` must leave its connection unchanged, because later connections would lack the change.
Rule 4: `setup` needs the settings and the attached files of `configure`, whose temporary views can need the tables
of `setup`. So `setup` runs on a connection of its own, with those statements of `configure` that work.
"""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Final

from trio_extreme.checkpoints.sql.errors import sqlite_code_of
from trio_extreme.checkpoints.sql.setup_runs import SetupRuns, changes_connection, checksum_of
from trio_extreme.checkpoints.sql.statements import SQLITE, TABLE_NAME
from trio_extreme.checkpoints.sql.tokens import names_in
from trio_extreme.errors import InvalidArgument

TABLE: Final = "trio_extreme_setups"

# With an argument, any other pragma is a setting of the connection. The store overrides `busy_timeout` anyway.
_HARMLESS_PRAGMAS = frozenset({
    "application_id", "auto_vacuum", "busy_timeout", "defer_foreign_keys", "encoding", "foreign_key_check",
    "foreign_key_list", "incremental_vacuum", "index_info", "index_list", "index_xinfo", "integrity_check", "optimize",
    "page_size", "quick_check", "table_info", "table_list", "table_xinfo", "user_version",
})  # fmt: skip
_TEMPORARY_OBJECTS = "SELECT type, name FROM temp.sqlite_master WHERE name NOT LIKE 'sqlite~_%' ESCAPE '~'"


class SqliteSetup:
    """The two scripts of a store, for one listener. `is_start` is False if the listener has connected before."""

    def __init__(self, listener: str, sql: str, configure: str, *, is_start: bool) -> None:
        self._listener = listener
        self._sql = sql
        self._configure = configure
        self._is_start = is_start
        self._checksum = checksum_of(sql, "main")

    def run_if_due(self, connect: Callable[[], sqlite3.Connection]) -> None:
        """Run `setup`. Raises SQLite's error if that needs the write lock, and another connection has it."""
        if not self._sql:
            return
        with closing(connect()) as db:
            self._take_settings(db)
            runs = _load(db)
            if self._is_due(db, runs):
                self._update(db)
            elif self._is_start and runs.note_start(self._checksum, self._listener):
                try:
                    self._update(db)
                except sqlite3.OperationalError as error:
                    # Rule 1. The next start notes the listener.
                    if sqlite_code_of(error) != sqlite3.SQLITE_BUSY:
                        raise

    def configure(self, db: sqlite3.Connection) -> None:
        """Run all of `configure`. Raises `InvalidArgument` if it is wrong."""
        with _blaming("configure"):
            db.executescript(self._configure)

    def _take_settings(self, db: sqlite3.Connection) -> None:
        db.execute("PRAGMA synchronous = NORMAL")
        db.set_authorizer(_ignore_modes)
        for statement in _split(self._configure):
            try:
                with _blaming("configure"):
                    db.executescript(statement)
            except InvalidArgument as error:
                if not str(error.__cause__).startswith("no such"):
                    raise
        db.execute("PRAGMA busy_timeout = 0")
        for kind, name in db.execute(_TEMPORARY_OBJECTS).fetchall():
            db.execute(f"DROP {kind} IF EXISTS temp.{_quote(name)}")

    def _update(self, db: sqlite3.Connection) -> None:
        # Otherwise `executescript` would commit first. After an error, closing the connection rolls back.
        db.autocommit = True
        db.execute("BEGIN IMMEDIATE")
        runs = _load(db)
        if self._is_due(db, runs):
            self._run(db)
            objects = self._list_objects(db)
            runs.note_run(
                self._checksum, self._listener, {name: objects[name] and _has_rows(db, name) for name in objects}
            )
        elif self._is_start:
            runs.note_start(self._checksum, self._listener)
        db.execute(f"CREATE TABLE IF NOT EXISTS {TABLE} (record TEXT NOT NULL)")
        db.execute(f"DELETE FROM {TABLE}")  # noqa: S608 - a constant
        db.execute(f"INSERT INTO {TABLE} VALUES (?)", [str(runs)])  # noqa: S608 - a constant
        db.execute("COMMIT")

    def _is_due(self, db: sqlite3.Connection, runs: SetupRuns) -> bool:
        def is_built_anew(filled: list[str]) -> bool:
            rows = db.execute(SQLITE.load.format(table=TABLE_NAME).replace("%s", "?"), [self._listener]).fetchall()
            return not any(text for (text,) in rows) and not all(_has_rows(db, name) for name in filled)

        starting = [self._listener] if self._is_start else []
        return runs.is_due(self._checksum, starting, self._list_objects(db), is_built_anew)

    def _list_objects(self, db: sqlite3.Connection) -> dict[str, bool]:
        """Return the tables, indexes, views and triggers that `setup` names, each with whether it is a plain table."""
        names = names_in(self._sql)
        objects = {}
        for _, schema, _ in db.execute("PRAGMA database_list").fetchall():
            # A virtual table has no page, and its module may not be loaded.
            query = f"SELECT name, type = 'table' AND rootpage > 0 FROM {_quote(schema)}.sqlite_master"  # noqa: S608 - quoted
            for name, is_table in db.execute(query).fetchall():
                if name.lower() in names and not name.startswith("trio_extreme_"):
                    objects[f"{_quote(schema)}.{_quote(name)}"] = bool(is_table)
        return objects

    def _run(self, db: sqlite3.Connection) -> None:
        refusals: list[InvalidArgument] = []

        def authorize(action: int, first: str | None, second: str | None, *_: object) -> int:
            if refusal := _find_refusal(action, first or "", second):
                refusals.append(refusal)
                return sqlite3.SQLITE_DENY
            # The transaction is open already.
            return sqlite3.SQLITE_IGNORE if action == sqlite3.SQLITE_TRANSACTION else sqlite3.SQLITE_OK

        db.set_authorizer(authorize)
        try:
            with _blaming("setup"):
                db.executescript(self._sql)
        except sqlite3.DatabaseError:
            if not refusals:
                raise
            raise refusals[0] from None
        finally:
            db.set_authorizer(None)
        if left := [f"the temporary {kind} {name}" for kind, name in db.execute(_TEMPORARY_OBJECTS)]:
            raise changes_connection(", ".join(left), "If only setup needs them, drop them at the end of setup")


def _ignore_modes(action: int, name: str | None, *_: object) -> int:
    """Skip the pragmas that would wait for the listener's own connection, which is open meanwhile."""
    is_mode = action == sqlite3.SQLITE_PRAGMA and (name or "").lower() in ("journal_mode", "locking_mode")
    return sqlite3.SQLITE_IGNORE if is_mode else sqlite3.SQLITE_OK


def _find_refusal(action: int, name: str, value: str | None) -> InvalidArgument | None:
    """Return the error for a statement that `setup` must not have. The arguments are those of an authorizer."""
    if action == sqlite3.SQLITE_ATTACH:
        return changes_connection("the file that it attaches")
    if action == sqlite3.SQLITE_TRANSACTION and name == "ROLLBACK":
        return InvalidArgument("setup runs in one transaction, so it cannot have ROLLBACK: roll back to a savepoint")
    if action != sqlite3.SQLITE_PRAGMA or value is None or name.lower() in _HARMLESS_PRAGMAS:
        return None
    is_usual = (name.lower(), value.lower()) in (("journal_mode", "wal"), ("synchronous", "normal"))
    return None if is_usual else changes_connection(f"PRAGMA {name}")


def _load(db: sqlite3.Connection) -> SetupRuns:
    if not db.execute("SELECT 1 FROM sqlite_master WHERE name = ?", [TABLE]).fetchall():
        return SetupRuns("")
    return SetupRuns("\n".join(text for (text,) in db.execute(f"SELECT record FROM {TABLE}")))  # noqa: S608 - a constant


def _has_rows(db: sqlite3.Connection, table: str) -> bool:
    return bool(db.execute(f"SELECT 1 FROM {table} LIMIT 1").fetchall())  # noqa: S608 - the name is quoted


def _split(script: str) -> Iterator[str]:
    statement = ""
    for part in script.split(";"):
        statement += f"{part};"
        if sqlite3.complete_statement(statement):
            yield statement
            statement = ""
    yield statement


def _quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


@contextmanager
def _blaming(argument: str) -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
            raise
        raise InvalidArgument(f"{argument}: {error}") from error
