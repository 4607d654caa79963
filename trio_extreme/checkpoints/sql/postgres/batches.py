"""Sends several of the store's own statements in one round trip, because other starts wait for the lock of `setup`.

Call the functions in a transaction. They block, and return the rows of each statement.
"""

from collections.abc import Callable, Sequence
from typing import Any, cast

lazy import psycopg
lazy from psycopg.rows import tuple_row

from trio_extreme.checkpoints.drivers.base import Connection
from trio_extreme.checkpoints.sql.errors import NO_PRIVILEGE, code_of
lazy from trio_extreme.checkpoints.drivers.psycopg import driver

type Query = tuple[str, *tuple[object, ...]]
"""The SQL of one statement, followed by its parameters."""

UNDO: Query = ("ROLLBACK TO trio_extreme_attempt",)
"""Undoes the earlier statements of an `attempt`."""
_RELEASE: Query = ("RELEASE trio_extreme_attempt",)


def fetch_all(connection: Connection, *queries: Query) -> list[list[Any]]:
    """Run statements in order, until one fails. With a framework, each needs its own round trip."""
    if connection.database.has_framework or len(queries) <= 1:
        return [connection.fetch(*query) for query in queries]
    own = cast("driver.Connection", connection)
    own.prepared.doubt()
    # The server accepts several statements only without parameters, so psycopg has to quote those.
    cursor = psycopg.ClientCursor(own.driver, row_factory=tuple_row)
    # psycopg's annotation accepts only literal strings.
    script: Any = ";".join(query[0] for query in queries)
    cursor.execute(script, [value for query in queries for value in query[1:]])
    return [[] if result.description is None else result.fetchall() for result in cursor.results()]


def attempt(
    connection: Connection, is_harmless: Callable[[Exception], bool], *queries: Query
) -> list[list[Any]] | None:
    """Like `fetch_all`, but after a harmless error, undo the statements and return None."""
    try:
        return fetch_all(connection, ("SAVEPOINT trio_extreme_attempt",), *queries, _RELEASE)[1:-1]
    except connection.errors as error:
        if not is_harmless(error):
            raise
    fetch_all(connection, UNDO, _RELEASE)
    return None


def fetch_if_allowed(connection: Connection, *optional: Query, then: Sequence[Query] = ()) -> list[list[Any]]:
    """Like `fetch_all`, but a query that this role may not run has no rows. Those in `then` must succeed."""
    if (results := attempt(connection, _is_denial, *optional, *then)) is not None:
        return results
    if len(optional) == 1 and not then:
        return [[]]
    # The error does not tell which query has failed.
    return [fetch_if_allowed(connection, query)[0] for query in optional] + fetch_all(connection, *then)


def _is_denial(error: Exception) -> bool:
    return code_of(error) == NO_PRIVILEGE
