"""The parts of a gRPC call: the prefix of each message, the status at the end, and the ways to fail."""

from enum import IntEnum
from struct import Struct

from google.protobuf.message import Message

PREFIX = Struct(">BI")
"""Precedes each message: a flag for compression, and the length."""

BACKGROUND_HEADER = "trio-extreme-background"
"""Marks the calls of a background check. Only the embedded node looks at it."""


def prefixed(message: Message) -> bytes:
    """Return a message as it travels in a call."""
    # Servers keep the order of an atomic append's properties, and miss a `$correlationId` after a nested object.
    body = message.SerializeToString(deterministic=True)
    return PREFIX.pack(0, len(body)) + body


class Status(IntEnum):
    """The status codes of gRPC."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class CallFailed(Exception):
    """The end of a call with an error. An underscore in the name of a trailer stands for a hyphen."""

    def __init__(self, status: int, details: str, /, **trailers: str) -> None:
        super().__init__(details)
        self.status = status
        self.details = details
        self.trailers = {name.replace("_", "-"): value for name, value in trailers.items()}
        #: The server's name for the error, such as `stream-deleted`, if it has one.
        self.exception = trailers.get("exception", "")
        #: The HTTP status of an answer that had no gRPC status. `status` is then derived from it.
        self.http_status: int | None = None
        #: The peer's `server` header, such as `nginx/1.22.1`, if it sent one.
        self.server = trailers.get("server", "")


class CallNotRouted(CallFailed):
    """A proxy had no route for the call, and had none for a call that worked before either."""


class CallPostponed(CallFailed):
    """A proxy, or a server that may be starting or stopping, has denied the call before it did anything."""


class CallNotProcessed(Exception):
    """The peer has surely not acted on this call, so it can be made again."""


class CallCut(Exception):
    """The call ended without a status. The peer may or may not have acted on it."""


class AnswerUnreadable(CallCut):
    """The call was given up because its answer is invalid or too large."""


class MessageTooLarge(AnswerUnreadable):
    """The call was given up because the peer announced a message above the limit."""

    def __init__(self, size: int, limit: int) -> None:
        super().__init__(f"the peer announced a message of {size:,} bytes, and the limit is {limit:,}")
        self.size = size
        self.limit = limit


class ChannelLost(Exception):
    """A connection to the peer broke, or one that was needed could not be opened."""


class NoHttp2(ChannelLost):
    """The peer does not speak HTTP/2 on this port."""
