"""The two sides of a session: calls to the server, and answers to the engine."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import trio
from google.protobuf.message import Message

from trio_extreme.gateway.calls import Call
from trio_extreme.grpc.http2 import Http2Connection
from trio_extreme.grpc.messages import METHODS
from trio_extreme.wire.commands import MESSAGES
from trio_extreme.wire.framing import encode_frame

_RECENT = 0.25
"""Seconds for which bytes from the server prove that it is alive."""


class Exchange:
    """The connection to the server, and the frames that wait for the engine."""

    def __init__(self, stream: trio.abc.Stream, authority: str, *, secure: bool) -> None:
        self.http = Http2Connection(stream)
        #: The headers of every call.
        self.headers = {
            ":method": "POST",
            ":scheme": "https" if secure else "http",
            ":authority": authority,
            "content-type": "application/grpc",
            "te": "trailers",
        }
        self._frames: list[bytes] = []
        self._wake = trio.lowlevel.ParkingLot()
        self._has_ended = False

    async def confirm_alive(self) -> None:
        """Ping the server unless it has just sent something. Raises `RequestReset`.

        The engine takes every answer for a sign of life, even one that is made up here or was buffered long ago.
        """
        if trio.current_time() - self.http.heard_at > _RECENT:
            await self.http.ping()

    def reply(self, correlation: bytes, command: int, content: Message | bytes = b"") -> None:
        payload = content if isinstance(content, bytes) else content.SerializeToString()
        if not self._frames:
            self._wake.unpark()
        self._frames.append(encode_frame(command, correlation, payload))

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


@dataclass(slots=True)
class Request:
    """A frame of the engine, and the calls that are made for it."""

    exchange: Exchange
    command: int
    correlation: bytes
    body: bytes
    #: The header with the frame's credentials, or empty.
    authorization: str = field(repr=False)
    #: These are cancelled when the request ends, because servers allow only a limited number.
    calls: list[Call]
    #: True once an ack or nak was sent for this subscription.
    has_acked: bool = False

    def decode(self) -> Any:
        return MESSAGES[self.command].FromString(self.body)

    def reply(self, command: int, content: Message | bytes = b"") -> None:
        self.exchange.reply(self.correlation, command, content)

    async def open_call(self, name: str, *, requires_leader: bool = False) -> Call:
        """Begin a call with this request's credentials, once the server allows another."""
        http, method = self.exchange.http, METHODS[name]
        await http.wait_for_turn()
        headers = {":path": method.path, **self.exchange.headers}
        if self.authorization:
            headers["authorization"] = self.authorization
        if requires_leader:
            headers["requires-leader"] = "true"
        call = Call(http.open_request(headers), method)
        self.calls.append(call)
        return call

    async def ask(self, name: str, *, requires_leader: bool = False, **fields: Any) -> Any:
        """Return the answer of a call with one message each way. Raises `CallFailed` and `RequestReset`."""
        call = await self.open_call(name, requires_leader=requires_leader)
        await call.send(call.method.request(**fields), end=True)
        answer = call.method.response()
        while messages := await call.receive():
            answer = messages[-1]
        return answer
