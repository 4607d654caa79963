"""The errors of protocol v2, in the words of the servers. Their reason and details travel in a binary trailer."""

from base64 import b64encode
from collections.abc import Sequence
from typing import Any

from trio_extreme.embedded.requests.acl import Identity
from trio_extreme.embedded.storage.store import SOFT_DELETED, TOMBSTONED, Violation
from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.grpc.messages import error_details, server_errors, stream_errors
from trio_extreme.model.values import ANY, NO_STREAM, STREAM_EXISTS

_KIB = 1024
_GONE = {NO_STREAM: "does not exist", SOFT_DELETED: "is deleted", TOMBSTONED: "is tombstoned"}


def bad_request(request: str, problems: Sequence[tuple[str, str]]) -> CallFailed:
    """Return the error for an invalid message of this type. Each problem is a field and a sentence."""
    if len(problems) == 1:
        text = f"The '{request}' is invalid: {problems[0][1]}"
    else:
        text = f"The '{request}' is invalid:\n" + "".join(f" -- {sentence}\n" for _, sentence in problems)
    fields = [{"field": field, "description": sentence} for field, sentence in problems]
    details = error_details.BadRequest(field_violations=fields)
    return _error(Status.INVALID_ARGUMENT, "server", "BAD_REQUEST", text, details)


def access_denied(operation: str, identity: Identity | None) -> CallFailed:
    text = f"Access denied. Insufficient permissions to perform {operation}"
    details = server_errors.AccessDeniedErrorDetails(operation=operation, username=identity and identity.login)
    return _error(Status.PERMISSION_DENIED, "server", "ACCESS_DENIED", text, details)


def not_leader(host: str, port: int, node_id: str | None) -> CallFailed:
    text = (
        "The server is not the leader node and cannot handle the request. "
        f"Please retry your request against the leader node directly at {host}:{port}"
    )
    details = server_errors.NotLeaderNodeErrorDetails(current_leader={"host": host, "port": port, "node_id": node_id})
    return _error(Status.FAILED_PRECONDITION, "server", "NOT_LEADER_NODE", text, details)


def timed_out(reason: str) -> CallFailed:
    """Return the error for a write that may or may not have happened."""
    return _error(Status.DEADLINE_EXCEEDED, "server", "OPERATION_TIMEOUT", f"Operation timed out: {reason}")


def shutting_down(*, is_alone: bool) -> CallFailed:
    text = f"The server is shutting down. Please retry after {'5 seconds' if is_alone else '1 second'}."
    return _error(Status.UNAVAILABLE, "server", "SERVER_SHUTTING_DOWN", text)


def empty_session() -> CallFailed:
    text = "Append session started, but no append requests were sent before ending the session."
    return _error(Status.FAILED_PRECONDITION, "streams", "APPEND_SESSION_NO_REQUESTS", text)


def twice_in_session(stream: str) -> CallFailed:
    text = (
        f"Stream '{stream}' already has a different group of messages in this session. "
        "Appends for the same stream must currently be grouped together and not interleaved with appends for other "
        "streams."
    )
    details = stream_errors.StreamAlreadyInAppendSessionErrorDetails(stream=stream)
    return _error(Status.ABORTED, "streams", "STREAM_ALREADY_IN_APPEND_SESSION", text, details)


def event_too_large(stream: str, record_id: str, size: int, limit: int) -> CallFailed:
    text = (
        f"The size of record {record_id} ({_show_size(size)}) exceeds the maximum allowed size of "
        f"{_show_size(limit)} bytes by {_show_size(size - limit)}"
    )
    details = stream_errors.AppendRecordSizeExceededErrorDetails(
        stream=stream, record_id=record_id, size=size, max_size=limit
    )
    return _error(Status.INVALID_ARGUMENT, "streams", "APPEND_RECORD_SIZE_EXCEEDED", text, details)


def append_too_large(count: int, size: int, limit: int) -> CallFailed:
    text = (
        f"Transaction size ({_show_size(size)}) exceeded the maximum allowed size of {_show_size(limit)} "
        f"by {_show_size(size - limit)}, after {count} record(s)."
    )
    details = stream_errors.AppendTransactionSizeExceededErrorDetails(size=size, max_size=limit)
    return _error(Status.ABORTED, "streams", "APPEND_TRANSACTION_SIZE_EXCEEDED", text, details)


def session_refused(violations: Sequence[Violation]) -> CallFailed:
    """Return the error of AppendSession, which names only the first stream.

    If any stream is deleted, servers call the first one tombstoned, although it may be alive. If 25.1 refuses an
    append without a violation, it fails to find the first.
    """
    if not violations:
        return CallFailed(Status.INTERNAL, "Index was outside the bounds of the array.")
    stream, expected, actual = violations[0]
    if any(violation.actual in (SOFT_DELETED, TOMBSTONED) for violation in violations):
        text = (
            f"Stream '{stream}' has been tombstoned. "
            "It has been permanently removed from the system and cannot be restored."
        )
        details = stream_errors.StreamTombstonedErrorDetails(stream=stream)
        return _error(Status.FAILED_PRECONDITION, "streams", "STREAM_TOMBSTONED", text, details)
    text = (
        f"Append failed due to a revision conflict on stream '{stream}'. "
        f"Expected revision: {expected}. Actual revision: {actual}."
    )
    details = stream_errors.StreamRevisionConflictErrorDetails(
        stream=stream, expected_revision=expected, actual_revision=actual
    )
    return _error(Status.FAILED_PRECONDITION, "streams", "STREAM_REVISION_CONFLICT", text, details)


def records_refused(violations: Sequence[Violation], streams: Sequence[str]) -> CallFailed:
    """Return the error of AppendRecords. `streams` are those of the checks, followed by the others."""
    indexes = {stream: index for index, stream in enumerate(streams)}
    details = stream_errors.AppendConsistencyViolationErrorDetails()
    text = "Append failed due to consistency violations.\n"
    for stream, expected, actual in violations:
        state = {"stream": stream, "expected_state": expected, "actual_state": actual}
        details.violations.add(check_index=indexes[stream], stream_state=state)
        text += f"\n - Stream '{stream}'{_describe(expected, actual)}."
    return _error(Status.FAILED_PRECONDITION, "streams", "APPEND_CONSISTENCY_VIOLATION", text, details)


def _describe(expected: int, actual: int) -> str:
    state = _GONE.get(actual, f"is at revision {actual}")
    if expected >= 0:
        return f" {state}, expected revision {expected}"
    if expected == NO_STREAM and actual >= 0:
        return f" already exists at revision {actual}"
    if expected in (NO_STREAM, ANY, STREAM_EXISTS) and actual in _GONE:
        return f" {state}"
    if expected == SOFT_DELETED:
        return f" {state}, explicitly expected deleted"
    if expected == TOMBSTONED and actual == NO_STREAM:
        return f" {state}, explicitly expected tombstoned"
    return f": expected state {expected}, actual state {actual}"


def _show_size(size: float) -> str:
    for unit in ("B", "KB", "MB"):
        if size < _KIB:
            return f"{size:.3f} {unit}"
        size /= _KIB
    return f"{size:.3f} GB"


def _error(status: Status, domain: str, reason: str, text: str, *details: Any) -> CallFailed:
    message = error_details.DetailedStatus(code=status, message=text)
    for detail in (error_details.ErrorInfo(reason=reason, domain=domain), *details):
        type_url = f"type.googleapis.com/{detail.DESCRIPTOR.full_name}"
        message.details.add(type_url=type_url, value=detail.SerializeToString())
    return CallFailed(status, text, grpc_status_details_bin=b64encode(message.SerializeToString()).decode())
