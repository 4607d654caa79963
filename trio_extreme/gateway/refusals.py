"""The answers of the TCP protocol for the errors of a gRPC server."""

from __future__ import annotations

from typing import Any

from google.protobuf.message import Message

from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.wire import schema
from trio_extreme.wire.commands import MESSAGES, Command

_NotHandled = schema.NotHandled.NotHandledReason
_Drop = schema.SubscriptionDropped.SubscriptionDropReason

_RESULTS = {
    "access-denied": "AccessDenied",
    "stream-deleted": "StreamDeleted",
    "wrong-expected-version": "WrongExpectedVersion",
    "persistent-subscription-exists": "AlreadyExists",
    "persistent-subscription-does-not-exist": "DoesNotExist",
    "persistent-subscription-failed": "Fail",
}
"""The result of the TCP protocol for each error that servers name."""

_DROPS = {
    "access-denied": _Drop.AccessDenied,
    "persistent-subscription-does-not-exist": _Drop.NotFound,
    "maximum-subscribers-reached": _Drop.SubscriberMaxCountReached,
}

_NOT_CARRIED_OUT = (
    Status.INVALID_ARGUMENT,
    Status.PERMISSION_DENIED,
    Status.RESOURCE_EXHAUSTED,
    Status.UNIMPLEMENTED,
    Status.UNAUTHENTICATED,
)
"""These statuses prove that a write was refused. A timeout or a proxy's error leaves that open."""

SUBSCRIBING = frozenset(
    (Command.SUBSCRIBE_TO_STREAM, Command.FILTERED_SUBSCRIBE_TO_STREAM, Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION)
)
FILTERED = frozenset((Command.FILTERED_READ_ALL_EVENTS_FORWARD, Command.FILTERED_READ_ALL_EVENTS_BACKWARD))


def completed(command: int) -> int:
    """Return the command of the usual answer to this one."""
    return command + (2 if command == Command.FILTERED_READ_ALL_EVENTS_BACKWARD else 1)


def refuse(command: int, failure: CallFailed) -> tuple[int, Message | bytes]:  # noqa: PLR0911 - one for each kind
    """Return the command and the content of the answer."""
    details = failure.details.encode()
    is_not_ready = failure.details.startswith("Server Is ")
    is_refused = is_not_ready or failure.exception or failure.status in _NOT_CARRIED_OUT
    if command in (Command.WRITE_EVENTS, Command.DELETE_STREAM) and not is_refused:
        return in_doubt(command, failure.details)
    if failure.status == Status.UNAUTHENTICATED:
        return Command.NOT_AUTHENTICATED, details
    if failure.exception == "not-leader":
        return Command.NOT_HANDLED, _redirect_to_leader(failure)
    if failure.status == Status.UNAVAILABLE or is_not_ready:
        return Command.NOT_HANDLED, schema.NotHandled(reason=_NotHandled.NotReady)
    if failure.status == Status.UNIMPLEMENTED:
        # The words by which the engine recognises that a server lacks a feature.
        return Command.BAD_REQUEST, f"Could not unwrap network package for command {command}.".encode()
    if command in SUBSCRIBING and failure.exception in _DROPS:
        return Command.SUBSCRIPTION_DROPPED, drop(failure.exception)
    # Servers say no more of a filter that they cannot read, and over TCP that is a bad request.
    is_unreadable = command in FILTERED and failure.status == Status.UNKNOWN and not failure.exception
    has_no_result = command in SUBSCRIBING or is_unreadable
    answer = None if has_no_result else _refusal(MESSAGES.get(completed(command)), failure)
    return (Command.BAD_REQUEST, details) if answer is None else (completed(command), answer)


def in_doubt(command: int, reason: str) -> tuple[int, Message]:
    """Return the answer to a write that may or may not have been carried out."""
    kind: Any = MESSAGES[completed(command)]
    return completed(command), kind(result=schema.OperationResult.CommitTimeout, message=reason)


def drop(exception: str = "") -> Message:
    """Return the end of a subscription. Over TCP, servers have one reason for a stop and for a group that changed."""
    return schema.SubscriptionDropped(reason=_DROPS.get(exception, _Drop.Unsubscribed))


def _refusal(kind: Any, failure: CallFailed) -> Message | None:
    """Return the usual answer with a result that says why, or None if it has no such result."""
    name = _RESULTS.get(failure.exception, "Error")
    if kind is None or name not in kind.DESCRIPTOR.fields_by_name["result"].enum_type.values_by_name:
        return None
    answer = kind(result=name)
    if name == "Error":
        answer.error = failure.details
    elif "reason" in kind.DESCRIPTOR.fields_by_name:
        answer.reason = failure.details
    elif name == "WrongExpectedVersion" and "actual-version" in failure.trailers:
        answer.current_version = int(failure.trailers["actual-version"])
    return answer  # type: ignore[no-any-return]


def _redirect_to_leader(failure: CallFailed) -> schema.NotHandled:
    host = failure.trailers.get("leader-endpoint-host", "")
    port = int(failure.trailers.get("leader-endpoint-port", 0))
    leader = schema.NotHandled.MasterInfo(
        external_tcp_address=host,
        external_tcp_port=port,
        external_http_address=host,
        external_http_port=port,
        external_secure_tcp_address=host,
        external_secure_tcp_port=port,
    )
    return schema.NotHandled(reason=_NotHandled.NotMaster, additional_info=leader.SerializeToString())
