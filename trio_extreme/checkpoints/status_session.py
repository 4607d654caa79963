"""The session over which several stores of one login publish their statuses, each in the table beside its checkpoints.

Rule 1: it keeps the role and the search path of the login. A store without `schema` finds its table on that path.
Rule 2: one statement writes or removes all rows. A round trip for each would take seconds on a distant database.
Rule 3: a table that is locked, gone or forbidden does not stop the rows in the other tables.
Rule 4: it looks for locks before it requests one, because the server logs each request that times out.
Rule 5: it is given up if a statement gets no answer. Heartbeats keep any session that the server still lists.
"""

import json
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from math import inf
from time import monotonic
from typing import Any, NamedTuple

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.driver_store import DriverStore
from trio_extreme.checkpoints.drivers.checkpoint_facts import Table
from trio_extreme.checkpoints.sql import statuses
from trio_extreme.checkpoints.sql.errors import NO_LOCK, READ_ONLY, code_of, first_line
from trio_extreme.checkpoints.sql.postgres import tables
from trio_extreme.checkpoints.sql.postgres.locks import lock_key
from trio_extreme.checkpoints.sql.postgres.session import PostgresSession
from trio_extreme.checkpoints.sql.postgres.setup_retries import first_limit
from trio_extreme.checkpoints.sql.statements import TABLE_NAME
from trio_extreme.checkpoints.sql.statuses import STATUSES, Postponed
from trio_extreme.checkpoints.sql.store import OBSERVER
from trio_extreme.errors import CheckpointError

_ANSWER_TIME = 7.0
"""Seconds for one call on the connection. A new session has to write the statuses before they count as stale."""
_CREATION_TIME = 5.0
"""Seconds after which a transaction creates no further table. No listener can start while it lasts."""
_LAST_CREATION_TIME = 1.0
"""The same at a stop. The transaction has to commit before the caller's patience ends."""
_LOCK_TIME = 1.0
"""Seconds for which one write tries to take the lock that creating a table needs. The other rows wait meanwhile."""
_LOCK_INTERVAL = 0.1
"""Seconds between two attempts to take that lock."""

# With a LIMIT, the planner looks up each table, instead of comparing each schema with the tables of all versions.
_IN_SCHEMA = "SELECT oid FROM pg_class WHERE relnamespace = pg_namespace.oid AND relname ="
# It reads only the catalog, so no locked or forbidden table can make it fail. A request that still waits counts as a
# lock, because ours would queue behind it. The session's own locks identify the database: `pg_database` may be revoked.
_SURVEY = f"""
    WITH locks AS MATERIALIZED (SELECT database, relation, pid, mode FROM pg_locks), here AS (
        SELECT relation, mode FROM locks WHERE database IN (SELECT database FROM locks WHERE pid = pg_backend_pid())
    )
    SELECT nspname, CAST(checkpoints.oid AS bigint), checkpoints.oid = to_regclass('{TABLE_NAME}'),
        (SELECT bool_or(indisunique) FROM pg_index WHERE indrelid = checkpoints.oid),
        statuses.oid IS NOT NULL,
        coalesce(statuses.oid, checkpoints.oid) IN (
            SELECT relation FROM here
            WHERE mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
        ),
        statuses.oid IN (SELECT relation FROM here WHERE mode IN ('RowShareLock', 'RowExclusiveLock'))
    FROM pg_namespace
        LEFT JOIN LATERAL ({_IN_SCHEMA} '{TABLE_NAME}' LIMIT 1) AS checkpoints ON true
        LEFT JOIN LATERAL ({_IN_SCHEMA} '{STATUSES}' LIMIT 1) AS statuses ON true
    WHERE nspname = ANY (
        current_schemas(false) || ARRAY(SELECT CAST(json_array_elements_text(CAST(CAST(%s AS text) AS json)) AS name))
    )
"""  # noqa: S608 - constants
_TRY_SETUP_LOCK = "SELECT 1 WHERE pg_try_advisory_xact_lock(CAST(%s AS bigint))"
# A statement cannot both delete and update a row, and the own row may be that old after an outage.
_PURGE_OTHERS = f"{statuses.PURGE} AND id <> %s"
_REMOVE = "DELETE FROM {table} WHERE id IN (SELECT id FROM {table} WHERE id = %s FOR UPDATE SKIP LOCKED)"


class _Schema(NamedTuple):
    """The results of a survey for one schema."""

    name: str
    checkpoints_id: int | None = None
    #: Whether its table of checkpoints is the first on the search path.
    is_first: bool | None = None
    checkpoints_have_key: bool | None = None
    has_statuses: bool = False
    is_locked: bool | None = None
    #: Whether a transaction may have locked rows of the status table. `pg_locks` does not show which.
    has_writers: bool | None = None


@dataclass(eq=False)
class _Row:
    """The row of this replica in the status table of one store."""

    id: str
    #: The store's `schema`.
    declared: str | None
    #: The schema in which the last survey has looked for its table.
    schema: _Schema | None = None
    is_written: bool = False
    #: The outcome of its last statement, if that has failed.
    error: CheckpointError | None = None

    @property
    def wanted(self) -> str | None:
        # Like a listener, it stays with its table if another one appears earlier on the search path.
        return self.schema.name if self.schema is not None and self.is_written else self.declared

    @property
    def has_timed_out(self) -> bool:
        return isinstance(self.error, Postponed)

    def format(self, sql: str) -> str:
        assert self.schema is not None
        table = tables.table_in(self.schema.name).removesuffix(TABLE_NAME) + STATUSES
        return sql.format(table=table, now=statuses.POSTGRES_NOW)


class _Session(PostgresSession):
    """An observer without a table of checkpoints."""

    @asynccontextmanager
    async def prepared(self, schema: str | None) -> AsyncIterator[None]:
        # The search for poolers makes further logins.
        with self._limited_to(_ANSWER_TIME + self.connection.database.timeout) as scope:
            async with super().prepared(schema):
                scope.deadline = inf
                yield

    async def run_own[*Ts, T](self, method: Callable[[*Ts], T], *args: *Ts) -> T:
        with self._limited_to(_ANSWER_TIME):
            return await super().run_own(method, *args)

    @contextmanager
    def _limited_to(self, seconds: float) -> Iterator[trio.CancelScope]:
        """Cut the connection and raise `DatabaseUnavailable` if the block lasts longer."""
        with trio.move_on_after(seconds) as scope:
            yield scope
        if scope.cancelled_caught:
            reason = f"the session for the statuses got no answer within {seconds:g} s"
            self.connection.cut(reason)
            raise DatabaseUnavailable(f"{self.connection.database.title} is unavailable: {reason}")

    def _prepare_in(self, schema: str | None) -> None:  # noqa: ARG002 - each row has its own
        self._set_timeouts()
        # This limits the wait for a lock that no survey has seen.
        self.connection.execute("SET lock_timeout = 200")


class SharedStatusWriter:
    """The `StatusWriter` for PostgreSQL."""

    def __init__(self, session: _Session, rows: Sequence[_Row], is_over: Callable[[], bool]) -> None:
        self._session = session
        self._connection = session.connection
        self._rows = {row.id: row for row in rows}
        self._is_over = is_over

    async def write(self, texts: Mapping[str, str]) -> dict[str, CheckpointError]:
        rows = [self._rows[each] for each in texts]
        await self._session.run_own(self._survey, rows)
        errors = {row: error for row in rows if (error := self._find_obstacle(row)) is not None}
        new = [row for row in rows if row not in errors and not _has_table(row)]
        errors |= await self._create_tables(new, self._is_over)
        ready = [row for row in rows if row not in errors]
        errors |= await self._attempt(partial(self._write, texts=texts), ready, self._is_over)
        return {row.id: error for row, error in errors.items()}

    async def leave(self) -> None:
        deadline = monotonic() + _LAST_CREATION_TIME
        rows = list(self._rows.values())
        await self._session.run_own(self._survey, rows)
        free = [row for row in rows if self._find_obstacle(row) is None]
        await self._attempt(self._remove, [row for row in free if _has_table(row)], lambda: False)
        # A release step can end before its first write, and be followed by a GRANT on these tables.
        await self._create_tables([row for row in free if not _has_table(row)], lambda: monotonic() > deadline)

    async def _create_tables(
        self, rows: Sequence[_Row], should_stop: Callable[[], bool]
    ) -> dict[_Row, CheckpointError]:
        """Create the tables of these rows. Return an error for each row that still has none."""
        errors: dict[_Row, CheckpointError] = {}
        deadline = monotonic() + _LOCK_TIME
        while rows:
            errors |= await self._attempt(partial(self._create, should_stop=should_stop), rows, should_stop)
            rows = [row for row in rows if row not in errors and not _has_table(row)]
            if not rows or should_stop() or monotonic() > deadline:
                break
            await trio.sleep(_LOCK_INTERVAL)
        for row in rows:
            errors[row] = Postponed(f"{self._describe(row)} is not created yet, as while another session runs setup")
        return errors

    def _find_obstacle(self, row: _Row) -> CheckpointError | None:
        """Return why the last survey rules out a statement for this row, if it does."""
        schema = row.schema
        title = self._connection.database.title
        if schema is None:
            return CheckpointError(f"{title} has no table {TABLE_NAME} on its search path")
        if schema.is_locked or (schema.has_writers and row.has_timed_out):
            return Postponed(f"{self._describe(row)} is locked by another transaction")
        if not schema.has_statuses and not schema.checkpoints_have_key:
            return CheckpointError(f"the table {schema.name}.{TABLE_NAME} in {title} was dropped, or is being restored")
        return None

    def _describe(self, row: _Row) -> str:
        assert row.schema is not None
        return f"the table {row.schema.name}.{STATUSES} in {self._connection.database.title}"

    async def _attempt(
        self, action: Callable[[Sequence[_Row]], None], rows: Sequence[_Row], should_stop: Callable[[], bool]
    ) -> dict[_Row, CheckpointError]:
        """Call a blocking function for all rows together, or else for each alone. Return the errors of the rows."""
        healthy = [row for row in rows if row.error is None]
        groups = [[row] for row in rows if row.error is not None]
        if healthy:
            groups.insert(0, healthy)
        errors = {}
        while groups and not should_stop():
            group = groups.pop(0)
            try:
                await self._session.run_own(action, group)
            except CheckpointError as error:
                code = code_of(error.__cause__ or error)
                # After a switchover, only a new login leads to the primary.
                if self._session.is_lost or code == READ_ONLY:
                    raise
                if len(group) > 1:
                    groups[:0] = [[row] for row in group]
                else:
                    errors[group[0]] = self._note_error(group[0], error, code)
            else:
                for row in group:
                    row.error = None
        return errors

    def _note_error(self, row: _Row, error: CheckpointError, code: str) -> CheckpointError:
        # If no survey shows the holder of a lock, a second timeout is a failure, which is retried less often.
        kind = Postponed if code == NO_LOCK and row.error is None else CheckpointError
        reason = first_line(error.__cause__ or error)
        row.error = kind(f"{self._describe(row)} cannot be written: {reason}")
        return row.error

    # --- these block

    def _survey(self, rows: Sequence[_Row]) -> None:
        # A database with the encoding SQL_ASCII rejects the escapes of characters outside ASCII.
        names = json.dumps([row.wanted for row in rows if row.wanted is not None], ensure_ascii=False)
        found = {name: _Schema(name, *facts) for name, *facts in self._connection.fetch(_SURVEY, names)}
        first = next((schema for schema in found.values() if schema.is_first), None)
        for row in rows:
            name = row.wanted
            row.schema = first if name is None else found.get(name, _Schema(name))
            # If the table is gone, the next survey searches the path again.
            row.is_written = row.is_written and _has_table(row)

    def _create(self, rows: Sequence[_Row], should_stop: Callable[[], bool]) -> None:
        created = []
        with tables.read_committed(self._connection):
            # `IF NOT EXISTS` fails if another session creates the same at that moment.
            if not self._connection.fetch(_TRY_SETUP_LOCK, lock_key("setup")):
                return
            # This looks for a running restore, which would fail at a table that exists already.
            tables.check_table(self._connection, _checkpoints_of(rows[0]))
            deadline = monotonic() + _CREATION_TIME
            for row in rows:
                self._connection.execute(row.format(statuses.CREATE))
                created.append(row)
                if monotonic() > deadline or should_stop():
                    break
        for row in created:
            assert row.schema is not None
            row.schema = row.schema._replace(has_statuses=True)

    def _write(self, rows: Sequence[_Row], texts: Mapping[str, str]) -> None:
        purges = [(row.format(_PURGE_OTHERS), row.id) for row in rows if not row.is_written]
        self._execute_all([*purges, *((row.format(statuses.WRITE), row.id, texts[row.id]) for row in rows)])
        for row in rows:
            row.is_written = True

    def _remove(self, rows: Sequence[_Row]) -> None:
        self._execute_all([(row.format(_REMOVE), row.id) for row in rows])

    def _execute_all(self, statements: Sequence[tuple[str, ...]]) -> None:
        """Run statements as one. Each is its SQL, followed by its parameters."""
        parts = ", ".join(f"part{index} AS ({sql})" for index, (sql, *_) in enumerate(statements))
        parameters = [value for _, *values in statements for value in values]
        self._connection.execute(f"WITH {parts} SELECT 1", *parameters)


def _has_table(row: _Row) -> bool:
    return row.schema is not None and row.schema.has_statuses


def _checkpoints_of(row: _Row) -> Table:
    assert row.schema is not None
    assert row.schema.checkpoints_id is not None
    return Table(row.schema.checkpoints_id, row.schema.name, has_key=True)


@asynccontextmanager
async def open_shared_writer(
    stores: Mapping[str, DriverStore[Any]], is_over: Callable[[], bool]
) -> AsyncIterator[SharedStatusWriter]:
    """Log in once for stores that have the same `login_of`. Their keys are the ids of their rows."""
    first = next(iter(stores.values()))
    async with first._open_once(OBSERVER, first_limit, _Session) as session:
        assert isinstance(session, _Session)
        yield SharedStatusWriter(session, [_Row(key, store._schema) for key, store in stores.items()], is_over)
