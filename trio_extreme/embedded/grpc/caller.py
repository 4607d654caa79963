"""Passes a gRPC call's requests to the node, as if they came from a client over TCP.

So both protocols share the rules of clusters and the faults.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from uuid import UUID

import trio

from trio_extreme.embedded.grpc.calls import Call, CallFailed, Status
from trio_extreme.embedded.network.fault_injection import FaultInjector
from trio_extreme.embedded.requests.clients import Client, Request
from trio_extreme.embedded.service import Service
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, decode_payload
from trio_extreme.wire.framing import Frame, FrameBuffer

_CORRELATION = UUID(int=1).bytes


class Caller(Client):
    """Asks for one call, and keeps the answers and events until they are taken."""

    is_call = True

    __slots__ = (
        "_answers",
        "_call",
        "_line",
        "_service",
        "_wake",
        "asked",
        "client",
        "hanging_up",
        "on_its_way",
    )

    def __init__(self, call: Call, service: Service, line: FaultInjector) -> None:
        super().__init__(service.store.version, self._receive, call.cut_connection)
        self.speaks = 1
        self.name = call.headers.get("connection-name", "<unknown>")
        # The attributes of `FaultyConnection`.
        self.client: Client = self
        self.asked: Frame | None = None
        self.hanging_up = False
        self.on_its_way = 0
        self._call = call
        self._service = service
        self._line = line
        self._answers: list[tuple[int, bytes]] = []
        self._wake = trio.lowlevel.ParkingLot()

    def ask(self, command: Command, message: Any) -> None:
        """Let the node carry out a request, or the one that leads its cluster."""
        if "require_master" in message.DESCRIPTOR.fields_by_name:
            message.require_master = self._requires_leader
        request = self._begin(command, message)
        if self._service.admits is None or self._service.admits(request):
            self._service.perform(request)

    async def check(self, command: Command) -> None:
        """Wait until a request of this command may be answered here. Raises `CallFailed` if it may not."""
        # Subscriptions are served everywhere.
        requires_leader = self._requires_leader and command != Command.SUBSCRIBE_TO_STREAM
        request = self._begin(command, SimpleNamespace(require_master=requires_leader))
        if self._service.admits is not None and not self._service.admits(request):
            await self.receive()
        elif self._line.busy:
            # Any answer will do: all that matters is whether and when it arrives.
            self.reply(Command.PONG, _CORRELATION)
            await self.receive()

    @property
    def _requires_leader(self) -> bool:
        return self._call.headers.get("requires-leader", "").lower() == "true"

    def _begin(self, command: Command, message: Any) -> Request:
        self.asked = (command, 0, _CORRELATION, b"")
        return Request(self, _CORRELATION, self._call.identity, command, message)

    async def receive(self) -> tuple[int, Any]:
        """Return the next answer or event. Raises `CallFailed` if the node is not the leader, or not ready."""
        while not self._answers:
            await self._wake.park()
        command, payload = self._answers.pop(0)
        if command == Command.BAD_REQUEST:
            return command, None
        message = decode_payload(command, payload) if payload or command != Command.PONG else None
        if command == Command.NOT_HANDLED:
            raise _not_handled(message)
        return command, message

    def reply(self, command: Command, correlation: bytes, payload: bytes = b"") -> None:
        """Keep an answer or an event, or pass it to an active fault."""
        if self._line.busy:
            super().reply(command, correlation, payload)
        else:
            self._keep(command, payload)

    def _keep(self, command: int, payload: bytes) -> None:
        self._answers.append((command, payload))
        self._wake.unpark_all()

    def _receive(self, frame: bytes) -> None:
        if self._line.busy:
            self._line.take(self, frame)
        else:
            self.queue(frame)

    # --- for faults

    def queue(self, frame: bytes) -> None:
        """Keep the content of a frame. An incomplete frame is dropped."""
        for command, _, _, payload in FrameBuffer(len(frame)).feed(frame):
            self._keep(command, bytes(payload))

    def hang_up(self) -> None:
        """Close the connection."""
        self.hanging_up = True
        self._call.cut_connection()

    def cut(self) -> None:
        """Close the connection."""
        self.hang_up()


def _not_handled(refusal: Any) -> CallFailed:
    """Return the error of a node that is not the leader, or not ready."""
    if refusal.reason == schema.NotHandled.NotHandledReason.NotReady:
        return CallFailed(Status.UNAVAILABLE, "Server Is Not Ready")
    leader = schema.NotHandled.MasterInfo.FromString(refusal.additional_info)
    return CallFailed(
        Status.NOT_FOUND,
        "Leader info available",
        exception="not-leader",
        leader_endpoint_host=leader.external_http_address,
        leader_endpoint_port=str(leader.external_http_port),
    )
