"""gRPC calls at the server: messages in, messages out, and a status at the end.

A call that fails before its first answer ends in its headers, as ASP.NET writes it; otherwise in its trailers.
"""

import gzip
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any
from urllib.parse import quote

import trio
from h2.errors import ErrorCodes

from trio_extreme.embedded.grpc.errors import access_denied, handler_failed
from trio_extreme.embedded.grpc.http2 import Http2Request
from trio_extreme.embedded.requests.acl import Identity
from trio_extreme.embedded.web.http import may_see
from trio_extreme.grpc.calls import PREFIX, CallFailed, Status
from trio_extreme.grpc.messages import Method

MAX_MESSAGE = 17 * 1024 * 1024
"""Bytes of a message that servers take."""

_MAX_TEXT = 2000
"""Bytes of a text in a trailer. Encoding a header takes quadratic time, in which the node answers nobody."""

_MAX_BINARY = 65_536
"""Characters of a binary trailer. The client refuses trailers of this size, so it never reads a shortened value."""

_HEADERS = {":status": "200", "content-type": "application/grpc"}
_UNZIP: Mapping[str, Callable[[bytes], bytes]] = {"gzip": gzip.decompress, "deflate": zlib.decompress}


class Call:
    """One call. `receive` and `send` are for the task that handles it."""

    def __init__(self, request: Http2Request, cut_connection: Callable[[], None], *, compresses: bool) -> None:
        self.headers = request.headers
        #: Set before a handler gets the call.
        self.method: Method
        #: The authenticated user, or None for an anonymous call.
        self.identity: Identity | None = None
        #: Closes the client's connection abruptly.
        self.cut_connection = cut_connection
        #: The limit for one message of the client, in bytes.
        self.max_message = MAX_MESSAGE
        #: An event for each consumer of the node whose nacks are being delayed.
        self.delayed_nacks: Collection[trio.Event] = ()
        self._compresses = compresses and "gzip" in self.headers.get("grpc-accept-encoding", "")
        self._request = request
        self._buffer = bytearray()
        self._has_answered = False

    async def receive(self) -> Any:
        """Return the next message, or None after the last."""
        head = await self._take(PREFIX.size)
        if head is None:
            return None
        is_compressed, size = PREFIX.unpack(head)
        if size > self.max_message:
            raise CallFailed(Status.RESOURCE_EXHAUSTED, "Received message exceeds the maximum configured message size.")
        body = await self._take(size)
        if body is None:
            raise CallFailed(Status.INTERNAL, "Incomplete message.")
        if is_compressed:
            body = _UNZIP[self.headers["grpc-encoding"]](body)
        try:
            return self.method.request.FromString(body)
        except Exception as error:  # protobuf's own class depends on its implementation
            raise handler_failed() from error

    async def receive_only(self, *roles: str) -> Any:
        """Return the one message of a call that has a single one. If `roles` are given, the user needs one of them."""
        message = await self.receive()
        if message is None:
            raise CallFailed(Status.INTERNAL, "Incomplete message.")
        if await self.receive() is not None:
            raise CallFailed(Status.INTERNAL, "Additional data after the message received.")
        if roles and not may_see(self.identity, frozenset(roles)):
            raise access_denied()
        # Tests rely on a call seeing the nacks that were sent before it.
        for over in tuple(self.delayed_nacks):
            await over.wait()
        return message

    async def send(self, **fields: Any) -> None:
        """Send a response with these fields."""
        await self.send_encoded([self.method.response(**fields).SerializeToString()])

    async def send_encoded(self, bodies: Iterable[bytes]) -> None:
        """Send responses, as fast as the client takes them."""
        await self._send_headers()
        # The headers may allow gzip, but each message says whether it uses it. None does, because grpcio's asyncio
        # client fails to unzip about one fast answer in several thousand.
        parts = []
        for body in bodies:
            parts += [PREFIX.pack(0, len(body)), body]
        await self._request.send(b"".join(parts))

    async def end(self, failure: CallFailed | None = None) -> None:
        """Send the status. Nothing follows it."""
        if failure is None:
            await self._send_headers()
            trailers = {"grpc-status": "0"}
        else:
            details = quote(shorten(failure.details), safe=" !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~")
            trailers = {
                key: text[:_MAX_BINARY] if key.endswith("-bin") else shorten(text)
                for key, text in failure.trailers.items()
            }
            trailers |= {"grpc-status": str(failure.status), "grpc-message": details}
        if failure is not None and not all(text.isascii() and text.isprintable() for text in failure.trailers.values()):
            # A server's handler fails when it puts such a name of a stream or group into a trailer.
            if self._has_answered:
                self._request.reset(ErrorCodes.INTERNAL_ERROR)
                return
            trailers = {":status": "500", "content-length": "0"}
        elif not self._has_answered:
            trailers = {**_HEADERS, "content-length": "0", **trailers}
        await self._request.send_headers(trailers, end=True)
        if not self._request.ended:
            # The client need not send the rest of its request.
            self._request.reset(ErrorCodes.NO_ERROR)

    async def _send_headers(self) -> None:
        if not self._has_answered:
            self._has_answered = True
            await self._request.send_headers(_HEADERS | {"grpc-encoding": "gzip"} if self._compresses else _HEADERS)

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


def shorten(text: str) -> str:
    """Return a text that fits into a trailer. Clients recognize errors by both ends, so the middle is left out."""
    data = text.encode()
    if len(data) <= _MAX_TEXT:
        return text
    kept = (_MAX_TEXT - len("...")) // 2
    return f"{data[:kept].decode(errors='ignore')}...{data[-kept:].decode(errors='ignore')}"
