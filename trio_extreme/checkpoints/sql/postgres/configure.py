"""Runs the `configure` of a `PostgresCheckpoints`. Call the functions in a transaction. They block.

`setup` needs the settings of `configure`, such as its role and its search path. But `configure` can need the tables of
`setup`, as PREPARE does. So a connection that runs `setup` gets the settings first, and all of `configure` afterwards.
"""

from typing import cast

from trio_extreme.checkpoints.drivers.base import Connection, Status
from trio_extreme.checkpoints.sql.errors import code_of
from trio_extreme.checkpoints.sql.postgres import tables
from trio_extreme.checkpoints.sql.tokens import split_statements
from trio_extreme.errors import InvalidArgument
lazy from trio_extreme.checkpoints.drivers.psycopg import driver

_UNKNOWN_NAME = ("3F000", "42P01", "42703", "42704", "42883")
"""The errors for a schema, table, column, type or function that does not exist."""


def run(connection: Connection, configure: str) -> None:
    """Run all of `configure`. Raises `InvalidArgument` if it is wrong."""
    if not configure:
        return
    own = cast("driver.Connection", connection)
    # It can run a second time after a rollback, which does not undo PREPARE.
    own.prepared.drop_all()
    with tables.blaming("configure"):
        commands = run_script(connection, configure)
    if connection.status() is Status.ENDED:
        raise InvalidArgument("configure must not end the transaction: remove BEGIN, COMMIT and ROLLBACK")
    if has_prepared(connection, commands):
        own.prepared.keep_those_from_sql()


def try_run(connection: Connection, configure: str) -> bool:
    """Run `configure`. If it lacks a name that `setup` may create, run only its other statements, and return False."""
    if not configure or _attempt(connection, configure):
        return True
    for statement in split_statements(configure):
        _attempt(connection, statement)
    return False


def keep_only_settings(connection: Connection) -> None:
    """Drop the prepared statements and temporary objects, which could keep `setup` from changing a table."""
    cast("driver.Connection", connection).prepared.drop_all()
    connection.execute("DISCARD TEMP")


def run_script(connection: Connection, sql: str) -> set[str]:
    """Run statements without parameters. Return the first word of each command, as the server reports it."""
    own = cast("driver.Connection", connection)
    own.prepared.doubt()
    cursor = own.driver.execute(sql.encode(own.driver.info.encoding), prepare=False)
    return {(result.statusmessage or "").partition(" ")[0] for result in cursor.results()}


def has_prepared(connection: Connection, commands: set[str]) -> bool:
    """Return whether a script with these commands has left a prepared statement."""
    own = cast("driver.Connection", connection)
    # Only the server knows of a PREPARE in a routine. But a role that has failed the test may be forbidden to ask.
    if own.database.can_skip_cursors:
        return own.prepared.has_any_from_sql()
    return "PREPARE" in commands and "DEALLOCATE" not in commands


def _attempt(connection: Connection, sql: str) -> bool:
    connection.execute("SAVEPOINT before_configure")
    try:
        run(connection, sql)
    except InvalidArgument as error:
        if code_of(error.__cause__ or error) not in _UNKNOWN_NAME:
            raise
        connection.execute("ROLLBACK TO before_configure")
        return False
    return True
