"""The cells of the matrix in which something happens. Any other cell must end with right tables, and without an error.

`BREACHES` lists the cells that break a rule of "Rules for a handler" in docs/guides/read-models.md, which the library
cannot detect. `ERRORS` lists the cells in which the library raises an error. Their tables must be right all the same.
In each list, the first entry that fits a cell applies.
"""

from enum import Enum
from typing import NamedTuple

from tests.checkpoints.matrix.tags import fits


class Rule(Enum):
    """A rule, as the manual states it."""

    ONLY_DB = "Make all changes through `db`."
    NEVER_END = "Never end the transaction on the driver's own connection, or with SQL."
    ON_ERROR = "Retry with `on_error`."
    RUNS_AGAIN = "Expect to run again,"
    WAIT = "Wait for your tasks and threads,"
    WHOLE_BATCH = "In a batch, whatever lasts until the commit lasts for the whole batch."
    MYSQL = "the driver closes its connection if a `TaskGroup` or a timeout cancels a statement."


class Effect(Enum):
    """The consequence of breaking a rule."""

    DAMAGE = "a wrong table"
    ENDLESS = "an event that is repeated for ever"
    BOTH = "an event that is repeated for ever, and a wrong table"
    #: It depends on the timing of partitions, or on where a batch ends.
    UNCERTAIN = "anything"


class Breach(NamedTuple):
    handler: str
    condition: str
    rule: Rule
    effect: Effect


class Error(NamedTuple):
    handler: str
    condition: str
    #: The class names of which one is raised. With "-", there may be no error.
    names: str


DAMAGE = Effect.DAMAGE
ENDLESS = Effect.ENDLESS
BOTH = Effect.BOTH
UNCERTAIN = Effect.UNCERTAIN

_LISTENING = "!patch !rebuild"


def _commits(handler, condition):
    return [
        Breach(handler, f"{condition} partitions batch", Rule.NEVER_END, UNCERTAIN),
        Breach(handler, f"{condition} batch|atomic|rebuild", Rule.NEVER_END, DAMAGE),
        # With one event in each transaction, the commit does no harm. But a patch that has failed for it is repeated.
        Breach(handler, f"{condition} patch !mariadb", Rule.NEVER_END, DAMAGE),
    ]


def _rolls_back(handler, condition):
    return [
        # No new transaction begins here, so the listener raises, but the later statement has committed by itself.
        Breach(handler, "django sqlite", Rule.NEVER_END, DAMAGE),
        Breach(handler, f"{condition} atomic", Rule.NEVER_END, DAMAGE),
        # A plain patch moves no checkpoint, and a rebuild notices that its checkpoint is back.
        Breach(handler, f"{condition} {_LISTENING}", Rule.NEVER_END, BOTH),
    ]


BREACHES = [
    Breach("opens_a_second_session", "", Rule.ONLY_DB, DAMAGE),
    Breach("uses_django_under_asyncio_run", "", Rule.ONLY_DB, DAMAGE),
    *_commits("hides_commit_behind_a_comment", "!own|postgres"),
    *_commits("commits_the_drivers_connection", ""),
    # psycopg2 does not see the statement, so it begins no new transaction.
    Breach("hides_rollback_behind_a_comment", "psycopg2", Rule.NEVER_END, DAMAGE),
    *_rolls_back("hides_rollback_behind_a_comment", "!own"),
    *_rolls_back("rolls_back_the_drivers_connection", ""),
    Breach("retries_by_itself", "", Rule.ON_ERROR, DAMAGE),
    # A patch reads its events again, and a skipped or parked event has no second call.
    Breach("assigns_to_its_event", "retry|batch", Rule.RUNS_AGAIN, DAMAGE),
    Breach("caches_what_it_has_inserted", "!skip", Rule.RUNS_AGAIN, DAMAGE),
    Breach("returns_before_its_task_has_begun", "batch", Rule.WAIT, UNCERTAIN),
    # The `db` of an atomic patch or a rebuild is still open in the next call.
    Breach("returns_before_its_task_has_begun", "!atomic !rebuild", Rule.WAIT, DAMAGE),
    Breach("expects_set_local_to_end_with_its_event", "partitions batch", Rule.WHOLE_BATCH, UNCERTAIN),
    Breach("expects_set_local_to_end_with_its_event", "batch|atomic|rebuild", Rule.WHOLE_BATCH, DAMAGE),
    Breach("always_fails_in_a_task_group", "mariadb", Rule.MYSQL, ENDLESS),
]

_ABORTED = "TransactionAborted InFailedSqlTransaction InternalError DBAPIError"

ERRORS = [
    Error("uses_the_db_of_an_earlier_call", "own", "RuntimeError"),
    Error("uses_the_db_of_an_earlier_call", "alchemy", "CheckpointError InvalidRequestError"),
    # Django's `db` is the connection, which lasts as long as the run of the listener.
    Error("uses_the_db_of_an_earlier_call", "django atomic|!patch", "InterfaceError"),
    Error("catches_a_database_error", "postgres", _ABORTED),
    Error("catches_a_deferred_error", "", "IntegrityError NotNullViolation"),
    Error("sends_commit", "", "InvalidArgument"),
    Error("hides_commit_behind_a_comment", "own sqlite", "InvalidArgument"),
    Error("hides_commit_behind_a_comment", "!mariadb", "CheckpointError"),
    Error("hides_rollback_behind_a_comment", "own sqlite", "InvalidArgument"),
    Error("hides_rollback_behind_a_comment", "own", "CheckpointError"),
    Error("hides_rollback_behind_a_comment", "rebuild", "CheckpointMoved"),
    Error("rolls_back_the_drivers_connection", "rebuild", "CheckpointMoved"),
    Error("commits_the_drivers_connection", "!mariadb", "CheckpointError"),
    Error("commits_in_db_run", "", "InvalidArgument ProgrammingError"),
    Error("calls_db_commit", "django", "TransactionManagementError"),
    Error("calls_db_rollback", "django", "TransactionManagementError"),
    Error("calls_db_rollback", "alchemy", "CheckpointError"),
    Error("calls_db_rollback_after_db_scalar", "", "CheckpointError"),
    Error("calls_db_close", "alchemy", "InvalidRequestError"),
    Error("closes_the_connection_of_its_session", "", "CheckpointError"),
    Error("calls_set_rollback", "", "TransactionAborted TransactionManagementError"),
    # It is an `InvalidArgument` that bypasses `on_error`.
    Error("gives_db_run_an_async_function", "", "UnusableHandler"),
    # The driver closes its connection, and a patch or a rebuild does not wait for a new one.
    Error("fails_in_a_task_group", "mariadb patch|rebuild", "- DatabaseUnavailable SubscriptionDropped"),
    Error("cancels_its_first_statement", "mariadb", "- DatabaseUnavailable SubscriptionDropped PendingRollbackError"),
    # With SQLAlchemy, a cancelled statement is a transient error, which a listener retries and a patch raises.
    Error("cancels_its_first_statement", "alchemy patch|rebuild", "- DatabaseUnavailable"),
    Error("cancels_its_first_statement", "alchemy", "-"),
    # The cancellation may reach the server while the statement runs.
    Error("cancels_its_first_statement", "postgres", f"- {_ABORTED}"),
    # `contextlib` assigns to the exception's `__traceback__`.
    Error("raises_Frozen", f"own {_LISTENING}", "CheckpointError"),
    Error("raises_NoException", _LISTENING, "NoException BaseExceptionGroup"),
    Error("raises_CancelledError", f"!aio {_LISTENING}", "CancelledError BaseExceptionGroup"),
    Error("raises_CheckpointError", _LISTENING, "CheckpointError"),
]


def _find(entries, handler, tags):
    return next((entry for entry in entries if entry.handler == handler and fits(entry.condition, tags)), None)


def find_surprise(handler, tags, outcome):
    """Return how the outcome of a cell differs from the expected one, or None."""
    breach = _find(BREACHES, handler, tags)
    if breach is not None:
        has_effect = {
            DAMAGE: outcome.damage,
            ENDLESS: outcome.is_endless and not outcome.damage,
            BOTH: outcome.is_endless and outcome.damage,
            UNCERTAIN: True,
        }
        return None if has_effect[breach.effect] else f"expected {breach.effect.value}, but got {outcome}"
    error = _find(ERRORS, handler, tags)
    names = "-" if error is None else error.names
    if outcome.damage or outcome.is_endless or (outcome.error or "-") not in names.split():
        return f"expected right tables and the error {names}, but got {outcome}"
    return None
