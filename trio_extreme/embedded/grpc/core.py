"""The node as all gRPC services use it: authentication, access rights, and carrying out requests.

A request goes through the node as one from a client over TCP does, without the bytes between them.
"""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Mapping
from random import Random
from typing import Any
from uuid import UUID

import trio
from google.protobuf.message import Message

from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.grpc.caller import Caller
from trio_extreme.embedded.grpc.calls import Call, CallFailed, Status, thrown
from trio_extreme.embedded.network.fault_injection import FaultInjector
from trio_extreme.embedded.requests.acl import SYSTEM, Identity, authenticate, is_allowed
from trio_extreme.embedded.service import Service
from trio_extreme.embedded.storage.committer import Committer
from trio_extreme.embedded.storage.metadata import Right
from trio_extreme.embedded.storage.storage import StorageError
from trio_extreme.embedded.web.http import may_see
from trio_extreme.embedded.web.node_pages import Subject
from trio_extreme.model.values import Credentials
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

_Result = schema.OperationResult


class Core:
    """The node behind the services. With `insecure` it ignores credentials."""

    def __init__(
        self,
        service: Service,
        subject: Subject,
        committer: Committer,
        line: FaultInjector,
        random: Random,
        *,
        insecure: bool,
    ) -> None:
        self.service = service
        #: The source of gossip and statistics.
        self.subject = subject
        self.store = service.store
        #: Injects the faults.
        self.line = line
        self._committer = committer
        self._random = random
        self._insecure = insecure
        self._written = trio.lowlevel.ParkingLot()
        service.hub.on_publish.append(self._wake)

    async def identify(self, headers: Mapping[str, str]) -> Identity | None:
        """Return the user, or None for an anonymous call. Raises `CallFailed` for a wrong name or password."""
        if self._insecure:
            return SYSTEM
        scheme, _, value = headers.get("authorization", "").partition(" ")
        if scheme == "Bearer":
            credentials = Credentials(token=value)
            return authenticate(self.service.accounts, credentials, self.service.tokens)
        try:
            login, colon, password = b64decode(value, validate=True).decode().partition(":")
        except ValueError:
            return None
        if scheme != "Basic" or not colon:
            return None
        identity = authenticate(self.service.accounts, Credentials(login, password))
        startup = self.service.startup
        if startup is not None and startup.clock() < startup.refusing:
            # A server that starts is slow to answer, and has not created its users yet.
            await trio.sleep_until(startup.silent)
            identity = None
        if identity is None:
            raise CallFailed(Status.UNAUTHENTICATED, "Unauthenticated")
        return identity

    def require(self, call: Call, right: Right, stream: str) -> Identity | None:
        """Return the call's user. Raises `CallFailed` if the user lacks this right."""
        if not is_allowed(self.store, call.identity, right, stream):
            raise denied()
        return call.identity

    def require_role(self, call: Call, *roles: str) -> None:
        """Raise `CallFailed` unless the caller has one of these roles."""
        if not may_see(call.identity, frozenset(roles)):
            raise denied()

    def restart_groups(self) -> None:
        """Reload all groups from storage, and drop their consumers."""
        self.service.groups.rest()
        self.service.groups.load()

    def new_caller(self, call: Call) -> Caller:
        """Return a client of the node for this call."""
        return Caller(call, self.service, self.line)

    def require_leader(self) -> None:
        """Raise `CallFailed` unless this node leads: only that one knows how groups are doing."""
        if self.service.state is not State.MASTER:
            raise CallFailed(Status.UNAVAILABLE, "Server Is Not Ready")

    async def ask(self, call: Call, command: Command, message: Message) -> Any:
        """Let the node carry out a write, and return its reply when it is on the disk."""
        caller = self.new_caller(call)
        caller.ask(command, message)
        return await self.receive_reply(caller)

    async def receive_reply(self, caller: Caller) -> Any:
        """Return the reply to a write when it is on the disk. Raises `CallFailed`."""
        answered, reply = await caller.receive()
        if answered == Command.BAD_REQUEST:
            raise thrown()
        await self.durable()
        return reply

    async def receive_written(self, caller: Caller, stream: str) -> Any:
        """Return the reply to a change of a stream, which says Success or WrongExpectedVersion."""
        reply = await self.receive_reply(caller)
        if reply.result == _Result.AccessDenied:
            raise denied()
        if reply.result == _Result.StreamDeleted:
            raise deleted(stream)
        if reply.result == _Result.CommitTimeout:
            raise CallFailed(Status.ABORTED, f"Operation timed out: {reply.message}")
        return reply

    async def durable(self) -> None:
        """Wait until everything written so far is on the disk."""
        await self._committer.wait_durable()

    def fail(self, error: StorageError) -> None:
        """Stop the node because its file has failed."""
        self._committer.fail(error)

    async def written(self) -> None:
        """Wait until something is written."""
        await self._written.park()

    def _wake(self) -> None:
        self._written.unpark_all()

    def new_id(self) -> UUID:
        """Return a new id from the node's random generator, so that runs can be repeated."""
        return UUID(int=self._random.getrandbits(128), version=4)


def denied() -> CallFailed:
    """Return the failure of a call without the right to it."""
    return CallFailed(Status.PERMISSION_DENIED, "Access Denied", exception="access-denied")


def deleted(stream: str) -> CallFailed:
    """Return the failure of every call that needs a hard-deleted stream."""
    text = f"Event stream '{stream}' is deleted."
    return CallFailed(Status.FAILED_PRECONDITION, text, exception="stream-deleted", stream_name=stream)
