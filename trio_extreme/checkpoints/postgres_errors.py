"""Sorts PostgreSQL's errors: which of them pass by themselves, and so say nothing about an event.

The functions go by the server's codes, so they accept the errors of any driver, also inside those of a framework.
"""

from __future__ import annotations

import re

IN_FAILED_TRANSACTION = "25P02"
NO_PRIVILEGE = "42501"
NO_TABLE = "42P01"

_OF_DATABASE = ("08", "25006", "25P03", "25P04", "40", "53", "57P", "58")
"""A lost connection, a server that has become read-only, a session or transaction that timed out, a deadlock or a
serialization failure, no disk or memory, a shutdown, an I/O error."""

_OF_STATEMENT = ("55P03", "57014", "72000", "HV00N")
"""A lock that was not granted in time, a statement that timed out or that an operator cancelled, a snapshot that has
become too old, a foreign server that is away. 55006 (object in use) is left out: the session itself may be the user."""

_WRONG_TYPE = ("22000", "42804", "42883")
"""A mistake, or a statement whose parameters were prepared for the type that a column had before. asyncpg reports the
first code when it cannot convert a parameter."""

_OF_POOL = ("26000", "42P05")
"""A prepared statement that is missing, or that exists already."""

# These have only the code for internal errors, and PostgreSQL never translates them.
_RACE_WITH_DDL = re.compile(
    r"tuple concurrently (updated|deleted)|could not open relation with OID|cache lookup failed"
)

# asyncpg's own errors have no code: a type has changed, or a beat had the connection.
_OF_ASYNCPG = re.compile(r"unexpected (number of attributes|data type) of composite|.*another operation is in progress")

# libpq reports no code for a failed attempt to connect. A server that speaks another language is waited for instead.
_REFUSED = re.compile(
    r"authentication failed|no password supplied|pg_hba\.conf|(database|role) \".*\" does not exist"
    r"|no such database|unsupported startup parameter"  # PgBouncer's
)

# In every language, libpq puts a colon and two spaces between the server's severity and its message.
_ANSWERED = re.compile(r"\w:  \S|no password supplied")

_FRAMEWORKS = ("django", "sqlalchemy")


def unwrap(error: BaseException) -> BaseException:
    """Return the driver's error inside one of SQLAlchemy or Django, or else this one."""
    while _package(error) in _FRAMEWORKS and error.__cause__ is not None:
        error = error.__cause__
    return error


def code_of(error: BaseException) -> str:
    """Return the SQLSTATE of an error, or an empty text."""
    error = unwrap(error)
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or ""


def first_line(error: BaseException) -> str:
    """Return an error's message without the details, which may quote the data of events."""
    error = unwrap(error)
    return str(error).partition("\n")[0] or type(error).__name__


def is_operational(error: BaseException) -> bool:
    """Return whether the class of an error blames the connection or the server."""
    # Each driver has its own classes, with the names of PEP 249.
    names = {kind.__name__ for kind in type(unwrap(error)).__mro__}
    return not names.isdisjoint(("OperationalError", "InterfaceError", "OSError"))


def is_failure_of_database(error: BaseException) -> bool:
    """Return whether an error ends the transaction's chances, whatever the handler does about it."""
    return code_of(error).startswith(_OF_DATABASE)


def is_sign_of_shared_session(error: BaseException) -> bool:
    """Return whether an error shows, behind a pool, that the server's session is not ours alone."""
    return code_of(error) in _OF_POOL or "statement pooling mode" in first_line(error)


def is_answer_to_login(error: BaseException) -> bool:
    """Return whether a login has failed because the server refused it, which shows that the server is alive."""
    return bool(code_of(error) or _ANSWERED.search(str(unwrap(error))))


def is_lasting_refusal(error: BaseException) -> bool:
    """Return whether a login has failed because of a wrong password, role or database."""
    return _REFUSED.search(first_line(error)) is not None


def may_pass(error: BaseException, *, has_old_plans: bool = False) -> bool:
    """Return whether a statement that failed like this can succeed later, on a new connection.

    `has_old_plans` says that the statement may have been prepared before this transaction.
    """
    error = unwrap(error)
    code = code_of(error)
    if not code:
        return _package(error) == "asyncpg" and _OF_ASYNCPG.match(str(error)) is not None
    if code == "0A000":
        # "cached plan must not change result type" shares its code with all features that are not supported.
        return _source_function(error) == "RevalidateCachedQuery"
    if code == "XX000":
        return _RACE_WITH_DDL.match(str(error)) is not None
    return code in _OF_STATEMENT or (has_old_plans and code in _WRONG_TYPE)


def _source_function(error: BaseException) -> str | None:
    details = getattr(error, "diag", None)
    return getattr(error, "server_source_function", None) if details is None else details.source_function


def _package(error: BaseException) -> str:
    return type(error).__module__.partition(".")[0]
