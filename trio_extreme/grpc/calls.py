"""The parts of a gRPC call that both sides know: the prefix of each message, and the status at the end."""

from enum import IntEnum
from struct import Struct

PREFIX = Struct(">BI")
"""Precedes each message: a flag for compression, and the length."""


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
