"""Sorts PostgreSQL's errors: which of them pass by themselves, and so say nothing about an event."""

from __future__ import annotations

import re

import psycopg

_OF_DATABASE = ("08", "25006", "25P03", "25P04", "40", "53", "57P", "58")
"""A lost connection, a server that has become read-only, a session or transaction that timed out, a deadlock or a
serialization failure, no disk or memory, a shutdown, an I/O error."""

_OF_STATEMENT = ("55P03", "57014", "72000", "HV00N")
"""A lock that was not granted in time, a statement that timed out or that an operator cancelled, a snapshot that has
become too old, a foreign server that is away. 55006 (object in use) is left out: the session itself may be the user."""

_WRONG_TYPE = ("42804", "42883")
"""A mistake, or a statement whose parameters were prepared for the type that a column had before."""

_OF_POOL = ("26000", "42P05")
"""A prepared statement that is missing, or that exists already."""

# These have only the code for internal errors, and PostgreSQL never translates them.
_RACE_WITH_DDL = re.compile(
    r"tuple concurrently (updated|deleted)|could not open relation with OID|cache lookup failed"
)


def first_line(error: BaseException) -> str:
    """Return an error's message without the details, which may quote the data of events."""
    return str(error).partition("\n")[0]


def is_failure_of_database(error: Exception) -> bool:
    """Return whether an error ends the transaction's chances, whatever the handler does about it."""
    return _code(error).startswith(_OF_DATABASE)


def is_sign_of_shared_session(error: Exception) -> bool:
    """Return whether an error shows, behind a pool, that the server's session is not ours alone."""
    return _code(error) in _OF_POOL


def may_pass(error: BaseException, *, has_old_plans: bool = False) -> bool:
    """Return whether a statement that failed like this can succeed later, on a new connection.

    `has_old_plans` says that the statement may have been prepared before this transaction.
    """
    if not isinstance(error, psycopg.Error):
        return False
    code = _code(error)
    if code == "0A000":
        # "cached plan must not change result type" shares its code with all features that are not supported.
        return error.diag.source_function == "RevalidateCachedQuery"
    if code == "XX000":
        return _RACE_WITH_DDL.match(str(error)) is not None
    return code in _OF_STATEMENT or (has_old_plans and code in _WRONG_TYPE)


def driver_error_behind(error: BaseException) -> BaseException:
    """Return the error of psycopg that this one was raised from, or else this one."""
    cause = error.__cause__
    return cause if not isinstance(error, psycopg.Error) and isinstance(cause, psycopg.Error) else error


def _code(error: BaseException) -> str:
    return getattr(error, "sqlstate", None) or ""
