"""gRPC calls at the client: messages out, messages in, and the status at the end."""

from __future__ import annotations

from contextlib import suppress
from typing import Any
from urllib.parse import unquote

from google.protobuf.message import Message

from trio_extreme.grpc.calls import PREFIX, CallFailed, Status
from trio_extreme.grpc.http2 import Http2Request, RequestReset
from trio_extreme.grpc.messages import Method

_HTTP_STATUS = {
    401: Status.UNAUTHENTICATED,
    403: Status.PERMISSION_DENIED,
    404: Status.UNIMPLEMENTED,
    429: Status.UNAVAILABLE,
    502: Status.UNAVAILABLE,
    503: Status.UNAVAILABLE,
    504: Status.UNAVAILABLE,
}


class Call:
    """One call. A task may send while another receives."""

    def __init__(self, request: Http2Request, method: Method) -> None:
        self.method = method
        self._request = request
        self._rest = b""

    async def send(self, message: Message, *, end: bool = False) -> None:
        """Send a message. `end` says that it is the last. If the call has ended, `receive` reports why."""
        body = message.SerializeToString()
        with suppress(RequestReset):
            await self._request.send(PREFIX.pack(0, len(body)) + body, end=end)

    async def receive(self) -> list[Any]:
        """Return the messages that have arrived, at least one, or none once the server has ended the call.

        Raises `CallFailed` if the server ended the call with an error, and `RequestReset` if it was cut off.
        """
        while data := await self._request.receive():
            data = self._rest + data
            messages = []
            start, size = 0, len(data)
            while start + PREFIX.size <= size:
                end = start + PREFIX.size + PREFIX.unpack_from(data, start)[1]
                if end > size:
                    break
                messages.append(self.method.response.FromString(data[start + PREFIX.size : end]))
                start = end
            self._rest = data[start:]
            if messages:
                return messages
        headers = self._request.headers | self._request.trailers
        if "grpc-status" in headers:
            status = int(headers["grpc-status"])
        else:
            status = _HTTP_STATUS.get(int(headers.get(":status", 0)), Status.UNKNOWN)
        if status != Status.OK:
            details = unquote(headers.get("grpc-message", "")) or f"HTTP status {headers.get(':status')}"
            raise CallFailed(status, details, **headers)
        return []

    def cancel(self) -> None:
        """End the call without waiting for the rest. Harmless after its end."""
        self._request.reset()
