"""The base of all requests: command, payload, the meaning of each answer, and the retry rule.

Operations know nothing of connections. The engine handles correlation ids, credentials, deadlines and retries.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Generic, NamedTuple, NoReturn, TypeVar
from uuid import UUID

from google.protobuf.message import Message

from trio_extreme.errors import (
    AccessDenied,
    BadRequest,
    NotAuthenticated,
    NotMaster,
    NotReady,
    ProtocolError,
    ServerError,
    TrioExtremeError,
    Unsupported,
)
from trio_extreme.model.metadata import is_metastream, stream_of
from trio_extreme.model.nodes import Endpoint, is_host, is_port
from trio_extreme.model.values import ALL
from trio_extreme.operations.resending import Resend
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, command_name, decode_text, parse

T = TypeVar("T")

_Reason = schema.NotHandled.NotHandledReason


class RetryLater(Exception):
    """The server asks us to send the request again later.

    `executed` says whether the request may have been carried out. `error` is what to raise if no time is left.
    """

    def __init__(self, error: TrioExtremeError, *, executed: bool) -> None:
        super().__init__(error)
        self.error = error
        self.executed = executed


class Operation(ABC, Generic[T]):
    """One request, answered by a `T`."""

    command: int
    #: The message to send, unless a subclass overrides `payload`.
    request: Message
    #: The command of the answer that `read` understands.
    answer: int
    resend = Resend.AGAIN
    #: True if only the master may carry it out. None is the same, unless the master cannot be reached.
    require_master: bool | None = False
    #: True if a follower accepts it when `require_master` is False. It passes a write on to the master.
    can_be_forwarded = False
    #: The stream whose changes must keep their order with this one; empty if it changes none.
    changed_stream = ""
    #: True for an append, and for one that expects neither a number nor NO_STREAM.
    is_append = is_unconditional = False
    #: The stream in which to look for this operation's events if no answer came; None if looking proves nothing.
    lookup_stream: str | None = None
    #: True if the server should answer within `attempt_timeout`. Some requests take longer by nature.
    prompt = True
    #: A possible reason for a missing answer, which is added to the error.
    if_ignored = ""
    #: Seconds without an answer after which the server has surely ignored the request, as it does with those about
    #: groups until it has loaded them. It is then sent again, and no earlier attempt was executed.
    ignored_after: float | None = None

    @property
    def event_ids(self) -> Sequence[UUID]:
        """The ids of the events that this operation writes."""
        return ()

    def found(self, first: int, last: int) -> T:
        """Return the value if the events were found in `lookup_stream` under these numbers."""
        raise NotImplementedError

    def payload(self) -> bytes:
        """Encode the request. This is called once; a retry sends the same bytes."""
        return self.request.SerializeToString()

    def allow_forwarding(self) -> None:
        """Accept any node for a request that would have preferred the master."""
        if self.can_be_forwarded and self.require_master is None:
            self.require_master = False
            if request := getattr(self, "request", None):
                request.require_master = False

    def nudge(self) -> bytes | None:
        """Encode the same request without its effect, if sending that makes servers answer a retry."""
        return None

    @abstractmethod
    def read(self, payload: bytes) -> T:
        """Decode the answer. Raises a `ServerError` for a refusal, `RetryLater`, or `ProtocolError` for garbage."""

    def decide(self, command: int, payload: bytes) -> T:
        """Decode whatever came back. Raises as `read` does, and for the refusals that any request can get."""
        if command == self.answer:
            return self.read(payload)
        return self.refused(command, payload)

    def recover_value(self, refusal: ServerError) -> T:
        """Return the value if the refusal of a retry proves that an earlier attempt succeeded; else raise it."""
        raise refusal

    def is_conclusive(self, refusal: ServerError) -> bool:  # noqa: ARG002 - for subclasses
        """True if the refusal of a retry proves that no earlier attempt was executed."""
        return False

    def refused(self, command: int, payload: bytes) -> T:
        """Handle an answer whose command is not `answer`."""
        if command == Command.NOT_HANDLED:
            _raise_not_handled(parse(schema.NotHandled, payload))
        if command == Command.NOT_AUTHENTICATED:
            # The server's text says no more than this, and for a token it is a stack trace.
            msg = "the server does not accept the credentials: check user name and password, or the token"
            raise NotAuthenticated(msg)
        if command == Command.BAD_REQUEST:
            if is_unknown(self.command, payload):
                name = f"the command {command_name(self.command)}"
                raise (_FILTERS if self.command in _FILTERED else Feature(name, "3.9.4")).missing()
            raise BadRequest(decode_text(payload))
        raise ProtocolError(f"{command_name(command)} came as the answer to {command_name(self.command)}")


def _raise_not_handled(answer: schema.NotHandled) -> NoReturn:
    if answer.reason == _Reason.NotMaster:
        master = parse(schema.NotHandled.MasterInfo, answer.additional_info)
        plain = read_endpoint(master.external_tcp_address, master.external_tcp_port)
        secure = read_endpoint(master.external_secure_tcp_address, master.external_secure_tcp_port)
        known = plain or secure
        where = f"which is {known[0]}:{known[1]}" if known else "and this node does not know its address"
        raise NotMaster(f"this node is not the master (leader); only the master does this, {where}", plain, secure)
    if answer.reason == _Reason.IsReadOnly:
        raise NotMaster("this node is a read-only replica; connect to another to write", None)
    busy = answer.reason == _Reason.TooBusy
    msg = f"the node is {'too busy' if busy else 'not ready'}: it is starting, stopping, or has no master at the moment"
    raise RetryLater(NotReady(msg), executed=False)


def read_endpoint(host: object, port: object) -> Endpoint | None:
    """Return the endpoint that a server names, or None if it is invalid."""
    return (host, port) if is_host(host) and is_port(port) else None


# --- features that old servers lack


class Feature(NamedTuple):
    """Something that not every server has: its name in an error, and the first version that has it."""

    name: str
    since: str

    def missing(self) -> Unsupported:
        return Unsupported(self.name, self.since)


TOKENS = Feature("bearer tokens", "20.6.0")
PINNED_BY_CORRELATION = Feature("the consumer strategy PinnedByCorrelation", "20.6.0")

_FILTERS = Feature("filtered reads and subscriptions", "20.6.0")
_FILTERED = (
    Command.FILTERED_READ_ALL_EVENTS_FORWARD,
    Command.FILTERED_READ_ALL_EVENTS_BACKWARD,
    Command.FILTERED_SUBSCRIBE_TO_STREAM,
)

_UNKNOWN = re.compile(r"Could not unwrap network package for command ([0-9]{1,3})\.")


def is_unknown(command: int, payload: bytes) -> bool:
    """True if a BadRequest says that the server does not know this command.

    Only then does its text have the command's number. If the server knows the command and dislikes the content, the
    text has the name.
    """
    match = _UNKNOWN.match(decode_text(payload))
    return match is not None and int(match[1]) == command


# --- errors that several operations share


def access_denied(action: str) -> AccessDenied:
    """The error for a refused action, for which servers give no reason."""
    return AccessDenied(f"access denied: the user may not {action}")


_METASTREAM_RIGHTS = {"$r": "$mr", "$w": "$mw"}
_ACTIONS = {
    "$r": "read stream {!r}",
    "$w": "write to stream {!r}",
    "$d": "delete stream {!r}",
    "$mr": "read the metadata of stream {!r}",
    "$mw": "write the metadata of stream {!r}",
}


def right_denied(stream: str, right: str, also: str = "") -> AccessDenied:
    """The error for a user who lacks this right on a stream; `also` names another action that needs it.

    Access to a metastream is a right on the stream that the metadata belongs to.
    """
    if is_metastream(stream) and right in _METASTREAM_RIGHTS:
        stream, right = stream_of(stream), _METASTREAM_RIGHTS[right]
    action = "read the log of all streams ($all)" if (stream, right) == (ALL, "$r") else _ACTIONS[right].format(stream)
    default = "; by default only members of $admins have it" if stream.startswith("$") else ""
    text = f"access denied: the user may not {action}{also} (the right {right}{default})"
    return AccessDenied(text, stream, right)


def server_error(text: str) -> ServerError:
    """The error for the result code Error."""
    return ServerError(f"the server answered with an error: {decode_text(text.encode())}")


def unknown_result(message: str, result: int) -> ProtocolError:
    """The error for a result code that no server sends."""
    return ProtocolError(f"{message} with result {result}, which no server sends")
