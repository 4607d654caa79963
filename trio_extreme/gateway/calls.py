"""gRPC calls at the client: messages out, messages in, and the status at the end."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from enum import IntEnum
from struct import Struct
from urllib.parse import unquote

from google.protobuf.message import Message

from trio_extreme.grpc.http2 import Headers, Http2Connection, Http2Request, RequestReset

_PREFIX = Struct(">BI")
_PREFIX_SIZE = _PREFIX.size


class Status(IntEnum):
    """The gRPC status codes that the gateway distinguishes."""

    OK = 0
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    UNIMPLEMENTED = 12
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


_REFUSALS = frozenset(Status) - {Status.OK, Status.UNKNOWN, Status.UNAVAILABLE}
_HTTP_STATUS = {
    401: Status.UNAUTHENTICATED,
    403: Status.PERMISSION_DENIED,
    404: Status.UNIMPLEMENTED,
    429: Status.UNAVAILABLE,
    502: Status.UNAVAILABLE,
    503: Status.UNAVAILABLE,
    504: Status.UNAVAILABLE,
}


class CallFailed(Exception):
    """The server ended a call with an error. `exception` is the server's name for it, if it has one."""

    def __init__(self, status: int, details: str, trailers: Mapping[str, str]) -> None:
        super().__init__(details)
        self.status = status
        self.details = details
        self.trailers = trailers

    @property
    def exception(self) -> str:
        """The server's name for the error, such as `stream-deleted`."""
        return self.trailers.get("exception", "")

    @property
    def is_refusal(self) -> bool:
        """True if the server has surely not carried out the request. A timeout or a proxy's error leaves that open."""
        return bool(self.exception) or self.status in _REFUSALS or self.details.startswith("Server Is ")


class Call:
    """One call. A task may send while another receives."""

    def __init__(self, http: Http2Connection, headers: Headers, method: str) -> None:
        path = f"/event_store.client.{method}".encode()
        self._request: Http2Request = http.open_request([*headers[:3], (b":path", path), *headers[3:]])
        self._rest = b""

    async def send(self, message: Message, *, end: bool = False) -> None:
        """Send a message. `end` says that it is the last. If the call has ended, `receive` reports why."""
        body = message.SerializeToString()
        with suppress(RequestReset):
            await self._request.send(_PREFIX.pack(0, len(body)) + body, end=end)

    async def receive(self) -> list[bytes]:
        """Return the messages that have arrived, at least one, or none once the server has ended the call.

        Raises `CallFailed` if the server ended the call with an error, and `RequestReset` if it was cut off.
        """
        while data := await self._request.receive():
            data = self._rest + data
            messages = []
            start, size = 0, len(data)
            while start + _PREFIX_SIZE <= size:
                end = start + _PREFIX_SIZE + _PREFIX.unpack_from(data, start)[1]
                if end > size:
                    break
                messages.append(data[start + _PREFIX_SIZE : end])
                start = end
            self._rest = data[start:]
            if messages:
                return messages
        self._check_status()
        return []

    async def receive_only(self) -> bytes:
        """Return the answer of a call that has a single one. Raises as `receive` does."""
        messages = await self.receive()
        while await self.receive():
            pass
        return b"".join(messages)

    def _check_status(self) -> None:
        found = [*(self._request.headers or ()), *(self._request.trailers or ())]
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in found}
        if "grpc-status" in headers:
            status = int(headers["grpc-status"])
        else:
            status = _HTTP_STATUS.get(int(headers.get(":status", 0)), Status.UNKNOWN)
        if status != Status.OK:
            details = unquote(headers.get("grpc-message", "")) or f"HTTP status {headers.get(':status')}"
            raise CallFailed(status, details, headers)

    def cancel(self) -> None:
        """End the call without waiting for the rest. Harmless after its end."""
        self._request.reset()
