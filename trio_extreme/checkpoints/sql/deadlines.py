"""The table of deadlines, beside the table of checkpoints. It is stored data: format 1.

A listener has one row for each stream, and one row for its `Head`. The rows of one state, in the order of `due`, are a
queue. Each query reads the beginning of a queue from one index, so the size of the table does not matter.
"""

# ruff: noqa: S608 - the statements consist of constants and of the table's name

import json
from collections.abc import Mapping, Sequence
from enum import StrEnum
from hashlib import sha256
from itertools import batched
from typing import Any, Final, NamedTuple

from trio_extreme.checkpoints.sql.session import Session
from trio_extreme.checkpoints.sql.statements import MYSQL, SQLITE
from trio_extreme.errors import CheckpointError

DEADLINES: Final = "trio_extreme_deadlines"

_FORMAT = 1

# The primary key begins with the hash, so that no planner uses it for a queue. UNIQUE is there for its index.
_CREATE = """CREATE TABLE IF NOT EXISTS {table} (
    listener {name} NOT NULL, stream_hash VARCHAR(32) NOT NULL, stream {text} NOT NULL, event_number BIGINT NOT NULL,
    state VARCHAR(8) NOT NULL, due DOUBLE PRECISION NOT NULL, is_old INTEGER NOT NULL, failures INTEGER NOT NULL,
    error TEXT, dropped DOUBLE PRECISION,
    PRIMARY KEY (stream_hash, listener), UNIQUE (listener, state, due, stream_hash)
){options}"""
_TYPES = {"name": "TEXT", "text": "TEXT", "options": ""}
_MYSQL_TYPES = {
    "name": "VARCHAR(255)",
    "text": "MEDIUMTEXT",
    "options": " ENGINE = InnoDB CHARACTER SET utf8mb4 COLLATE utf8mb4_bin",
}
_MYSQL_EXISTS = "SELECT 1 FROM information_schema.tables WHERE table_schema = database() AND table_name = %s"

_UPDATED = ("stream", "event_number", "state", "due", "is_old", "failures", "error")
_WRITTEN = ", ".join(["stream_hash", *_UPDATED])
_COLUMNS = f"{_WRITTEN}, dropped"
_PLACEHOLDERS = "(%s, %s, %s, %s, %s, %s, %s, %s, %s)"
_ON_CONFLICT = "ON CONFLICT (stream_hash, listener) DO UPDATE SET " + ", ".join(f"{c} = excluded.{c}" for c in _UPDATED)
_MYSQL_ON_CONFLICT = "ON DUPLICATE KEY UPDATE " + ", ".join(f"{c} = VALUES({c})" for c in _UPDATED)
# For psycopg, one parameter takes a fraction of the time of hundreds.
_POSTGRES_ROWS = """
    SELECT CAST(%s AS text), v->>0, v->>1, CAST(v->>2 AS bigint), v->>3, CAST(v->>4 AS double precision),
        CAST(v->>5 AS integer), CAST(v->>6 AS integer), v->>7
    FROM jsonb_array_elements(CAST(CAST(%s AS text) AS jsonb)) AS v
"""
_ROWS_PER_STATEMENT = 100
"""Older versions of SQLite allow 999 parameters."""

_HEAD = "head"
"""The `state` of the head's row. Its `stream_hash` is empty, and its `stream` is a JSON object."""


class State(StrEnum):
    """The state of a stream in the index."""

    #: It has a new event. `due` is the time of that event.
    CHANGED = "changed"
    #: All its events are older than the index. `due` is minus the time of the last, so that recent streams come first.
    UNREAD = "unread"
    WAITING = "waiting"
    #: `due` is the time of the next attempt.
    FAILING = "failing"
    HELD = "held"
    DROPPED = "dropped"
    #: It has no deadline.
    IDLE = "idle"


class Row(NamedTuple):
    """One stream, as of its event `number`. Times are seconds since 1970."""

    key: str
    stream: str
    number: int
    state: str
    due: float = 0.0
    #: For a failing stream, whether a deadline of the distant past is to be held.
    is_old: bool = False
    failures: int = 0
    error: str | None = None
    #: The deadline that an operator has dropped last. `write` leaves it unchanged.
    dropped: float | None = None


class Head(NamedTuple):
    """The facts about a listener's whole index."""

    #: The commit position at which the first event after the creation of the index lies at the earliest.
    first_new: int
    #: The fingerprint of the code that has written last.
    code: str
    #: When the index was created, or its last sweep began.
    began: float
    #: The position and the id of the last event that the rows account for.
    last: str = ""
    #: During a sweep, the `state`, `due` and `key` of the last row that is done.
    sweep: list[Any] | None = None
    #: Whether another sweep has to follow the current one.
    again: bool = False


class Queue(NamedTuple):
    """The first `limit` rows of a state that meet a condition."""

    state: str
    limit: int
    condition: str = ""
    parameters: tuple[object, ...] = ()


def key_of(stream: str) -> str:
    """Return the key of a stream's row. A name can be too long for an index."""
    return sha256(stream.encode(errors="surrogatepass")).hexdigest()[:32]


class DeadlineTable:
    """The rows of a session's listener. In a transaction's block, the statements are part of that transaction."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._name = session.table_beside(DEADLINES)
        self._is_mysql = session.statements is MYSQL
        self._is_postgres = not self._is_mysql and session.statements is not SQLITE
        self._rows_written = 0

    async def exists(self) -> bool:
        """Return whether the table is there, even if this role may not read it."""
        session = self._session
        if self._is_mysql:
            return bool(await session.query(_MYSQL_EXISTS, DEADLINES))
        return await session.can_read(DEADLINES) or await session.lacks_grant(DEADLINES)

    async def create(self) -> None:
        if not await self.exists():
            types = _MYSQL_TYPES if self._is_mysql else _TYPES
            await self._session.create_table(_CREATE.format(table=self._name, **types))

    async def head(self) -> Head | None:
        return (await self.read())[0]

    async def read(self, *queues: Queue) -> tuple[Head | None, list[Row]]:
        """Return the head and the rows of several queues in one statement. The rows are in no certain order."""
        found = await self._query_each(f"SELECT {_COLUMNS} FROM ({{}}) AS queues", [Queue(_HEAD, 1), *queues])
        head = next((_parse_head(row[1]) for row in found if row[3] == _HEAD), None)
        return head, [_row_of(*row) for row in found if row[3] != _HEAD]

    async def read_after(self, state: str, due: float, key: str, count: int) -> list[Row]:
        """Return some of the next rows of a queue, in order. The list is empty only at the end."""
        # MySQL would not use the index for a comparison of both columns at once.
        sql = f"SELECT {_COLUMNS} FROM ({{}}) AS queues ORDER BY due, stream_hash"
        found = await self._query_each(sql, [Queue(state, count, "AND due = %s AND stream_hash > %s", (due, key))])
        found = found or await self._query_each(sql, [Queue(state, count, "AND due > %s", (due,))])
        return [_row_of(*row) for row in found]

    async def count(self, *queues: Queue) -> dict[str, tuple[int, str | None]]:
        """Return the number of rows and one of their errors, for each of these queues that has rows."""
        sql = "SELECT state, count(*), min(error) FROM ({}) AS queues GROUP BY state"
        return {state: (count, error) for state, count, error in await self._query_each(sql, queues)}

    async def read_all(self, state: str) -> list[Row]:
        sql = f"SELECT {_COLUMNS} FROM {self._name} WHERE listener = %s AND state = %s ORDER BY due, stream_hash"
        return [_row_of(*row) for row in await self._session.query(sql, self._session.name, str(state))]

    async def write(self, head: Head, rows: Sequence[Row] = ()) -> None:
        """Insert or replace the head and some rows."""
        name = self._session.name
        self._rows_written += len(rows)
        values: list[tuple[object, ...]] = [
            (key, json.dumps(stream), number, str(state), due, int(is_old), failures, error)
            for key, stream, number, state, due, is_old, failures, error, _ in rows
        ]
        values.append(("", json.dumps({"format": _FORMAT} | head._asdict()), 0, _HEAD, 0.0, 0, 0, None))
        insert = f"INSERT INTO {self._name} (listener, {_WRITTEN})"
        if self._is_postgres:
            await self._session.execute(f"{insert} {_POSTGRES_ROWS} {_ON_CONFLICT}", name, json.dumps(values))
            return
        on_conflict = _MYSQL_ON_CONFLICT if self._is_mysql else _ON_CONFLICT
        for some in batched(values, _ROWS_PER_STATEMENT, strict=False):
            sql = f"{insert} VALUES {', '.join([_PLACEHOLDERS] * len(some))} {on_conflict}"
            await self._session.execute(sql, *[value for each in some for value in (name, *each)])

    async def remove(self, key: str) -> None:
        """Delete the row of a stream, or the head if `key` is empty."""
        sql = f"DELETE FROM {self._name} WHERE stream_hash = %s AND listener = %s"
        await self._session.execute(sql, key, self._session.name)

    async def clear(self) -> None:
        await self._session.execute(f"DELETE FROM {self._name} WHERE listener = %s", self._session.name)

    async def has_index(self) -> bool:
        """Return whether the listener has rows. Unlike `head`, this needs neither the table nor a permission."""
        can_read = self.exists() if self._is_mysql else self._session.can_read(DEADLINES)
        sql = f"SELECT 1 FROM {self._name} WHERE listener = %s ORDER BY state, due, stream_hash LIMIT 1"
        return await can_read and bool(await self._session.query(sql, self._session.name))

    async def move_to(self, other: DeadlineTable) -> None:
        """Give all rows to another session's listener, in this or another schema."""
        session, to_name = self._session, other._session.name
        await session.execute(f"DELETE FROM {other._name} WHERE listener = %s", to_name)
        select = f"SELECT CAST(%s AS text), {_COLUMNS} FROM {self._name} WHERE listener = %s"
        await session.execute(f"INSERT INTO {other._name} (listener, {_COLUMNS}) {select}", to_name, session.name)
        await self.clear()

    async def change_held(self, to: State, key: str | None) -> int:
        """Move one held row, or all, to CHANGED or DROPPED. Return their number. A single row may also be dropped."""
        dropped = "due" if to is State.DROPPED else "NULL"
        sql = f"UPDATE {self._name} SET state = %s, dropped = {dropped} WHERE listener = %s AND "
        if key is None:
            return (await self._session.execute(f"{sql}state = 'held'", str(to), self._session.name)).changed
        # No index begins with a function of `state`, so the primary key is used.
        sql += "stream_hash = %s AND lower(state) IN ('held', 'dropped')"
        return (await self._session.execute(sql, str(to), self._session.name, key)).changed

    async def _query_each(self, outer: str, queues: Sequence[Queue]) -> list[tuple[Any, ...]]:
        """Run `outer`, whose `{}` stands for the rows of the queues."""
        # Without statistics, PostgreSQL expects a few rows, and would fetch and sort the whole queue. If it cannot see
        # the limit, it chooses the plan that returns the first rows soonest.
        limit = "(SELECT CAST(%s AS integer))" if self._is_postgres else "%s"
        parts = [
            f"SELECT * FROM (SELECT {_COLUMNS} FROM {self._name} WHERE listener = %s AND state = %s {queue.condition} "
            f"ORDER BY due, stream_hash LIMIT {limit}) AS queue"
            for queue in queues
        ]
        name = self._session.name
        parameters = [value for each in queues for value in (name, str(each.state), *each.parameters, each.limit)]
        # A prepared statement keeps the plan that it got for a small table. So its text changes as the table grows.
        sql = f"{outer.format(' UNION ALL '.join(parts))} /* {self._rows_written.bit_length()} */"
        return await self._session.query(sql, *parameters)


def _row_of(key: str, stream: str, *others: Any) -> Row:
    # A name is stored as JSON, because PostgreSQL cannot store NUL.
    return Row(key, json.loads(stream) if "\\" in stream else stream[1:-1], *others)


def _parse_head(text: str) -> Head:
    fields: Mapping[str, Any] = json.loads(text)
    if fields["format"] != _FORMAT:
        raise CheckpointError(
            f"the table {DEADLINES} has format {fields['format']!r}, which is from a newer release: upgrade "
            "trio_extreme, or call rebuild() on the Deadlines"
        )
    return Head(*(fields[name] for name in Head._fields))
