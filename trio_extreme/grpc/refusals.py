"""Classifies the end of a call for any request: refused, not carried out for now, or in doubt.

A change is reported as refused only if it surely was. A timeout, a reset and most errors of a proxy leave that open.
"""

from http import HTTPStatus
from typing import Any

from trio_extreme.errors import BadRequest, ConnectionLost, FrameTooLarge, NotReady, TrioExtremeError, Unsupported
from trio_extreme.grpc.calls import (
    CallCut,
    CallFailed,
    CallNotProcessed,
    CallNotRouted,
    CallPostponed,
    MessageTooLarge,
    Status,
)
from trio_extreme.grpc.messages import Method
from trio_extreme.model.nodes import Endpoint, read_port
from trio_extreme.operations.base import (
    Operation,
    RetryLater,
    access_denied,
    not_authenticated,
    not_master,
    not_ready,
    read_endpoint,
    server_error,
)
from trio_extreme.wire.commands import decode_text

CALL_ERRORS = (CallFailed, CallCut, CallNotProcessed)

HANDLER_RETRIES = 2
"""How often a call that changes nothing is made again after `has_handler_failed`."""

HANDLER_DELAY = 0.1
"""Seconds before each of these calls."""

DENIES_AT_STOP = (26, 2)
"""The first version for which `may_come_from_stop` matters."""

STOP_TIME = 1.25
"""Seconds for which such a failure must last to be real. With the retries, a denial arrives within two seconds."""

_REFUSED = (Status.INVALID_ARGUMENT, Status.PERMISSION_DENIED, Status.RESOURCE_EXHAUSTED)
_REFUSED_BY_HTTP = (400, 403, 404, 405, 413, 415, 431)


def explain(error: CallFailed | CallCut | CallNotProcessed, operation: Operation[Any]) -> RetryLater | TrioExtremeError:
    """Return what to raise for the end of a call that its operation has no error of its own for."""
    text = decode_text(str(error).encode())
    if isinstance(error, MessageTooLarge):
        msg = f"a message of {error.size:,} bytes arrived; the limit is {error.limit:,} (max_frame_size)"
        return FrameTooLarge(msg, error.size, error.limit)
    if isinstance(error, CallNotProcessed):
        return RetryLater(NotReady(f"the peer does not accept the call: {text}"), executed=False)
    if isinstance(error, CallCut):
        return cut_off(text)
    if refusal := find_refusal(error):
        return refusal
    if error.status in (Status.UNAVAILABLE, Status.DEADLINE_EXCEEDED):
        return RetryLater(NotReady(f"the server did not answer the call: {text}"), executed=True)
    return server_error(text) if operation.is_harmless else RetryLater(server_error(text), executed=True)


def cut_off(reason: str) -> RetryLater:
    return RetryLater(ConnectionLost(f"the call broke off: {reason}"), executed=True, is_cut=True)


def find_refusal(failure: CallFailed) -> RetryLater | TrioExtremeError | None:  # noqa: PLR0911 - one for each kind
    """Return what to raise if the request was surely not carried out, and else None."""
    text = reason_of(failure)
    if failure.status == Status.UNAUTHENTICATED:
        return not_authenticated()
    if failure.http_status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
        remedy = "append less at a time, or raise its limit (in nginx, client_max_body_size)"
        return BadRequest(f"a proxy refuses the request as too large ({text}): {remedy}")
    if failure.http_status is not None:
        is_refused = failure.http_status in _REFUSED_BY_HTTP
        return BadRequest(f"the call was refused, perhaps by a proxy: {text}") if is_refused else None
    if failure.exception == "not-leader":
        leader = leader_in(failure)
        return not_master(leader, leader)
    if isinstance(failure, CallNotRouted):
        return RetryLater(NotReady(f"a proxy has no route to the server: {text}"), executed=False)
    if isinstance(failure, CallPostponed):
        return RetryLater(NotReady(text), executed=False)
    if text.startswith("Server Is ") or was_not_begun(failure):
        return not_ready(is_busy="Busy" in text)
    if failure.status == Status.UNIMPLEMENTED:
        return Unsupported("this gRPC method", "21.10")
    if failure.exception == "access-denied":
        return access_denied("do this")
    return BadRequest(text) if failure.exception or failure.status in _REFUSED else None


def was_not_begun(failure: CallFailed) -> bool:
    """True if a proxy, or the server's check of the user, has refused a whole call for now."""
    is_of_login = failure.status == Status.UNAVAILABLE and failure.details == "Server not ready"
    return is_of_login or isinstance(failure, CallNotRouted | CallPostponed)


def has_handler_failed(error: BaseException | None) -> bool:
    """True if the server says only that its own code has failed.

    That may pass: a call that a follower has ended early can make it fail a later one on the same HTTP/2 connection,
    which behind a proxy is shared by several clients.
    """
    is_unknown = isinstance(error, CallFailed) and error.status == Status.UNKNOWN
    return is_unknown and str(error).startswith("Exception was thrown by handler")


def may_come_from_stop(method: Method, failure: CallFailed) -> bool:
    """True if a stopping server ends calls of this method in this way, from `DENIES_AT_STOP` on."""
    return method.is_streaming and (failure.exception == "access-denied" or has_handler_failed(failure))


def leader_in(failure: CallFailed) -> Endpoint | None:
    """Return the endpoint that the refusal `not-leader` names, or None if it has no valid one."""
    trailers = failure.trailers
    return read_endpoint(trailers.get("leader-endpoint-host"), read_port(trailers.get("leader-endpoint-port")))


def reason_of(failure: CallFailed) -> str:
    """Return the peer's text, made safe to print."""
    return decode_text(failure.details.encode())


def hides_its_cause(failure: CallFailed, *names: str) -> bool:
    """True if a server could not send its error, because one of these names cannot be the value of a trailer."""
    return failure.http_status == HTTPStatus.INTERNAL_SERVER_ERROR and not all(map(fits_in_trailer, names))


def fits_in_trailer(name: str) -> bool:
    return name.isascii() and name.isprintable()
