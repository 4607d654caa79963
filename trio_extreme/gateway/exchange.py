"""The two sides of a session: calls to the server, and answers to the engine."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from string import punctuation
from typing import Any, NamedTuple
from urllib.parse import quote

import trio
from google.protobuf.message import Message

from trio_extreme.gateway.calls import Call
from trio_extreme.grpc.http2 import Http2Connection
from trio_extreme.wire.framing import encode_frame

_RECENT = 0.25
"""Seconds for which bytes from the server prove that it is alive."""


class Request(NamedTuple):
    """A frame of the engine. `authorization` is the header with its credentials, or empty."""

    command: int
    correlation: bytes
    body: bytes
    authorization: bytes
    #: The calls that end with this request.
    calls: list[Call]

    def cancel_calls(self) -> None:
        """End the calls that are still open. Servers allow only a limited number."""
        for call in self.calls:
            call.cancel()


class Exchange:
    """The calls and answers of one session, whose tasks run in `nursery`."""

    def __init__(self, http: Http2Connection, nursery: trio.Nursery, authority: str, *, secure: bool) -> None:
        self._http = http
        self._nursery = nursery
        self._headers = [
            (b":method", b"POST"),
            (b":scheme", b"https" if secure else b"http"),
            (b":authority", authority.encode()),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
        ]
        self._frames: list[bytes] = []
        self._wake = trio.lowlevel.ParkingLot()
        self._has_ended = False

    def name(self, connection_name: str) -> None:
        """Send this name with every call from now on."""
        self._headers.append((b"connection-name", quote(connection_name.strip(), safe=f" {punctuation}").encode()))

    def begin(self, function: Callable[..., Awaitable[None]], *args: Any) -> None:
        """Start a task that ends with the session."""
        self._nursery.start_soon(function, *args)

    # --- to the server

    async def call(self, method: str, request: Request, *, requires_leader: bool = False) -> Call:
        """Begin a call with the credentials of this request, once the server allows another."""
        await self._http.wait_for_turn()
        headers = self._headers
        if request.authorization:
            headers = [*headers, (b"authorization", request.authorization)]
        if requires_leader:
            headers = [*headers, (b"requires-leader", b"true")]
        call = Call(self._http, headers, method)
        request.calls.append(call)
        return call

    async def ask(
        self, method: str, message: Message, kind: Any, request: Request, *, requires_leader: bool = False
    ) -> Any:
        """Return the answer of a call with one message each way. Raises `CallFailed` and `RequestReset`."""
        call = await self.call(method, request, requires_leader=requires_leader)
        await call.send(message, end=True)
        return kind.FromString(await call.receive_only())

    async def confirm_alive(self) -> None:
        """Ping the server unless it has just sent something. Raises `RequestReset`.

        The engine takes every answer for a sign of life, even one that is made up here or was buffered long ago.
        """
        if trio.current_time() - self._http.heard_at > _RECENT:
            await self._http.ping()

    # --- to the engine

    def reply(self, correlation: bytes, command: int, content: Message | bytes = b"") -> None:
        """Answer a request."""
        payload = content if isinstance(content, bytes) else content.SerializeToString()
        self.reply_frames([encode_frame(command, correlation, payload)])

    def reply_frames(self, frames: list[bytes]) -> None:
        """Give the engine these frames."""
        self._frames += frames
        self._wake.unpark()

    def end(self) -> None:
        """There will be no more frames."""
        self._has_ended = True
        self._wake.unpark_all()

    async def take_frames(self) -> bytes:
        """Return all frames since the last call, at least one, or b"" after the end."""
        while not self._frames:
            if self._has_ended:
                await trio.lowlevel.checkpoint()
                return b""
            await self._wake.park()
        data = b"".join(self._frames)
        self._frames.clear()
        return data
