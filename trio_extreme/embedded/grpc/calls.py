"""gRPC calls at the server: messages in, messages out, and a status at the end.

A call that fails before its first answer ends in its headers, as ASP.NET writes it; otherwise in its trailers.
"""

from __future__ import annotations

import gzip
import logging
import struct
import zlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from enum import IntEnum
from typing import Any, TypeAlias
from urllib.parse import quote

import trio
from google.protobuf.message import Message
from h2.errors import ErrorCodes

from trio_extreme.embedded.requests.acl import Identity
from trio_extreme.embedded.storage.storage import StorageError
from trio_extreme.embedded.versions import ServerVersion
from trio_extreme.grpc.http2 import Http2Request, RequestReset

logger = logging.getLogger("trio_extreme.embedded")

Methods: TypeAlias = "Mapping[str, Callable[[Call], Awaitable[None]]]"
"""The handlers of a service, by the names of its methods."""
MAX_MESSAGE = 17 * 1024 * 1024
"""Bytes of a message that servers take."""

_PREFIX = struct.Struct(">BI")
_UNZIP: Mapping[str, Callable[[bytes], bytes]] = {"gzip": gzip.decompress, "deflate": zlib.decompress}
_ENCODINGS = ("identity", "gzip", "deflate")
_TIMEOUT_UNITS = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}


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
    """Ends a call with this status. Typed errors of servers have trailers: `exception` names them."""

    def __init__(self, status: Status, details: str, **trailers: str) -> None:
        super().__init__(details)
        self.status = status
        self.details = details
        self.trailers = {name.replace("_", "-"): value for name, value in trailers.items()}


def thrown() -> CallFailed:
    """Return the error that servers send if their own code fails."""
    return CallFailed(Status.UNKNOWN, "Exception was thrown by handler.")


class Call:
    """One call. `receive` and `send` are for the task that handles it."""

    def __init__(
        self,
        request: Http2Request,
        headers: Mapping[str, str],
        cut_connection: Callable[[], None],
        *,
        compresses: bool,
    ) -> None:
        self.headers = headers
        #: The authenticated user, or None for an anonymous call.
        self.identity: Identity | None = None
        #: Closes the client's connection abruptly.
        self.cut_connection = cut_connection
        self._compresses = compresses and "gzip" in headers.get("grpc-accept-encoding", "")
        self._request = request
        self._buffer = bytearray()
        self._has_answered = False

    async def receive(self, kind: Callable[[], Any]) -> Any:
        """Return the next message, decoded as `kind`, or None after the last."""
        head = await self._take(_PREFIX.size)
        if head is None:
            return None
        is_compressed, size = _PREFIX.unpack(head)
        if size > MAX_MESSAGE:
            raise CallFailed(Status.RESOURCE_EXHAUSTED, "Received message exceeds the maximum configured message size.")
        body = await self._take(size)
        if body is None:
            raise CallFailed(Status.INTERNAL, "Incomplete message.")
        if is_compressed:
            body = _UNZIP[self.headers["grpc-encoding"]](body)
        try:
            message = kind()
            message.ParseFromString(body)
        except Exception as error:  # protobuf's own class depends on its implementation
            raise thrown() from error
        return message

    async def receive_only(self, kind: Callable[[], Any]) -> Any:
        """Return the one message of a call that has a single one."""
        message = await self.receive(kind)
        if message is None:
            raise CallFailed(Status.INTERNAL, "Incomplete message.")
        if await self.receive(kind) is not None:
            raise CallFailed(Status.INTERNAL, "Additional data after the message received.")
        return message

    async def send(self, *messages: Message) -> None:
        """Send messages, as fast as the client takes them."""
        await self.send_encoded(message.SerializeToString() for message in messages)

    async def send_encoded(self, bodies: Iterable[bytes]) -> None:
        """Send messages that are encoded already."""
        await self._begin()
        # The headers may allow gzip, but each message says whether it uses it. None does, because grpcio's asyncio
        # client fails to unzip about one fast answer in several thousand.
        parts = []
        for body in bodies:
            parts += [_PREFIX.pack(0, len(body)), body]
        await self._request.send(b"".join(parts))

    async def end(self, failure: CallFailed | None = None) -> None:
        """Send the status. Nothing follows it."""
        status, details, trailers = Status.OK, "", {}
        if failure is not None:
            status, details, trailers = failure.status, failure.details, failure.trailers
        trailers = {**trailers, "grpc-status": str(int(status))}
        if details:
            trailers["grpc-message"] = quote(details, safe=" !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~")
        if not self._has_answered and failure is not None:
            trailers = {":status": "200", "content-type": "application/grpc", "content-length": "0", **trailers}
        else:
            await self._begin()
        await self._request.send_headers(_encode(trailers), end=True)

    async def _begin(self) -> None:
        if not self._has_answered:
            self._has_answered = True
            headers = [(b":status", b"200"), (b"content-type", b"application/grpc")]
            if self._compresses:
                headers.append((b"grpc-encoding", b"gzip"))
            await self._request.send_headers(headers)

    async def _take(self, size: int) -> bytes | None:
        """Return this many bytes, or None if the client has ended its side before them."""
        buffer = self._buffer
        while len(buffer) < size:
            data = await self._request.receive()
            if not data:
                if buffer:
                    raise CallFailed(Status.INTERNAL, "Incomplete message.")
                return None
            buffer += data
        taken = bytes(buffer[:size])
        del buffer[:size]
        return taken


async def serve_call(
    request: Http2Request,
    services: Mapping[str, Methods],
    version: ServerVersion,
    identify: Callable[[Mapping[str, str]], Awaitable[Identity | None]],
    cut_connection: Callable[[], None],
) -> None:
    """Answer one HTTP/2 request. Raises `StorageError`.

    `services` has the handlers by service and method. `identify` authenticates the user from the headers.
    """
    headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in request.headers or []}
    content_type = headers.get("content-type")
    service, _, method = headers.get(":path", "").removeprefix("/").partition("/")
    is_missing = service not in services and (version.hides_missing_services or not method)
    # A handler may wait for something else than this request, which its client gives up.
    with suppress(RequestReset), trio.CancelScope() as scope:
        request.on_error = scope.cancel
        if headers.get(":method") != "POST" or is_missing:
            await request.send_headers(_refusal("404", content_type), end=True)
            return
        if content_type is None or content_type.partition(";")[0] not in ("application/grpc", "application/grpc+proto"):
            text = (
                "Content-Type is missing from the request."
                if content_type is None
                else f"Content-Type '{content_type}' is not supported."
            )
            failure = {"grpc-status": str(int(Status.INTERNAL)), "grpc-message": text}
            await request.send_headers([*_refusal("415", content_type), *_encode(failure)], end=True)
            return
        call = Call(request, headers, cut_connection, compresses=version.compresses_answers)
        if service not in services:
            failed: CallFailed | None = CallFailed(Status.UNIMPLEMENTED, "Service is unimplemented.")
        else:
            failed = await _run(call, services[service].get(method), version, identify)
        await call.end(failed)
        if not request.ended:
            # The client need not send the rest of its request.
            request.reset(ErrorCodes.NO_ERROR)


async def _run(
    call: Call,
    handler: Callable[[Call], Awaitable[None]] | None,
    version: ServerVersion,
    identify: Callable[[Mapping[str, str]], Awaitable[Identity | None]],
) -> CallFailed | None:
    """Run the handler and return its failure."""
    if handler is None:
        return CallFailed(Status.UNIMPLEMENTED, "Method is unimplemented.")
    encoding = call.headers.get("grpc-encoding", "identity")
    encodings = _ENCODINGS[:2] if version.compresses_answers else _ENCODINGS
    if encoding not in encodings:
        text = f"Unsupported grpc-encoding value '{encoding}'. Supported encodings: {', '.join(encodings)}"
        return CallFailed(Status.UNIMPLEMENTED, text, grpc_accept_encoding=",".join(encodings))
    with trio.move_on_after(_timeout(call.headers.get("grpc-timeout", ""))):  # noqa: ASYNC912 - handlers wait
        try:
            call.identity = await identify(call.headers)
            await _handle(call, handler)
        except CallFailed as failure:
            return failure
        except (RequestReset, StorageError):
            raise
        except Exception:
            logger.exception("the embedded node failed to answer %s", call.headers.get(":path"))
            return thrown()
        return None
    return CallFailed(Status.DEADLINE_EXCEEDED, "Deadline Exceeded")


async def _handle(call: Call, handler: Callable[[Call], Awaitable[None]]) -> None:
    """Run a handler. If several of its tasks end the call at once, the first one counts."""
    try:
        await handler(call)
    except BaseExceptionGroup as group:
        ends, others = group.split((CallFailed, RequestReset, StorageError))
        if ends is None or (others is not None and others.split(trio.Cancelled)[1] is not None):
            raise
        raise ends.exceptions[0] from None  # noqa: ASYNC123 - it becomes the status of the call  # noqa: ASYNC123 - only its status is used


def _timeout(text: str) -> float:
    """Return the seconds of a `grpc-timeout` header. Servers ignore one that they cannot read."""
    number, unit = text[:-1], text[-1:]
    return int(number) * _TIMEOUT_UNITS[unit] if number.isdecimal() and unit in _TIMEOUT_UNITS else float("inf")


def _refusal(status: str, content_type: str | None) -> list[tuple[bytes, bytes]]:
    grpc = {"content-type": "application/grpc"} if (content_type or "").startswith("application/grpc") else {}
    return _encode({":status": status, **grpc, "content-length": "0"})


def _encode(headers: Mapping[str, str]) -> list[tuple[bytes, bytes]]:
    return [(name.encode(), value.encode()) for name, value in headers.items()]
