"""One call of an `Admin` to the gRPC services of one node.

A failure is translated into the HTTP status of the same refusal, so that both protocols raise the same errors.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, NamedTuple

from google.protobuf.message import DecodeError

from trio_extreme.client.administration.call import MAX_ANSWER, Call
from trio_extreme.client.administration.web import Web
from trio_extreme.errors import (
    ConnectFailed,
    ConnectionLost,
    NotMaster,
    NotReady,
    ProtocolError,
    ServerError,
    TrioExtremeError,
    Unsupported,
)
from trio_extreme.grpc.calls import CallCut, CallFailed, CallNotProcessed, ChannelLost, MessageTooLarge, Status
from trio_extreme.model.nodes import Endpoint, is_host, is_port, read_port
from trio_extreme.model.settings import Settings
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.net.transport import Address
from trio_extreme.operations.admin import AdminRequest, not_leader

if TYPE_CHECKING:
    from trio_extreme.grpc.channel import Channel

_NOT_READY = "Server Is Not Ready"
_LIKE_HTTP: Mapping[int, int] = {
    Status.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    Status.NOT_FOUND: HTTPStatus.NOT_FOUND,
    Status.ALREADY_EXISTS: HTTPStatus.CONFLICT,
    Status.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    Status.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
    Status.CANCELLED: HTTPStatus.REQUEST_TIMEOUT,
    Status.DEADLINE_EXCEEDED: HTTPStatus.REQUEST_TIMEOUT,
    Status.ABORTED: HTTPStatus.REQUEST_TIMEOUT,
    Status.UNAVAILABLE: HTTPStatus.BAD_GATEWAY,
}
_BY_TEXT: Mapping[str, int] = {
    "received NotFound instead": HTTPStatus.NOT_FOUND,
    "received Conflict instead": HTTPStatus.CONFLICT,
    "received NotAuthorized instead": HTTPStatus.FORBIDDEN,
    "Conflict.": HTTPStatus.CONFLICT,
    _NOT_READY: HTTPStatus.SERVICE_UNAVAILABLE,
}
"""Refusals that have no status of their own, by the end of their text."""


class NotOverGrpc(Exception):
    """Nothing was done, and the web interface may be able to do it. If there is none, `error` is to be raised."""

    def __init__(self, error: TrioExtremeError) -> None:
        super().__init__(error)
        self.error = error


FAILURES = (TrioExtremeError, NotOverGrpc)
"""All errors of an operation."""


class Unexplained(ServerError):
    """The server's answer is HTTP 500, as it is for every refusal that would repeat a name that is not ASCII."""


class Leader(NamedTuple):
    """The leader of a cluster, as gossip names it."""

    endpoint: Endpoint
    instance_id: bytes


class Gossip(NamedTuple):
    """A node's view of its cluster."""

    #: None during an election, and if the node does not say.
    leader: Leader | None = None
    has_others: bool = False
    is_ready: bool = True


@asynccontextmanager
async def open_grpc(call: Call, node: Settings, web: Web, address: Address | None = None) -> AsyncIterator[Grpc]:
    """Connect to a node, or with its settings to `address`. Raises `ConnectFailed`, and `NotOverGrpc`."""
    # Imported late, because its HTTP/2 needs the extra `grpc`.
    from trio_extreme.grpc.channel import Channel  # noqa: PLC0415

    connect = partial(call.connect, node, address)
    authority = str(address or node.address)
    channel = Channel(await connect(), connect, authority, secure=bool(node.tls), max_message=MAX_ANSWER)
    async with open_plain_nursery() as nursery:
        nursery.start_soon(channel.run)
        try:
            await channel.ping()
        except ChannelLost as error:
            msg = f"{call.action}: could not connect to {authority}: {error}"
            raise NotOverGrpc(ConnectFailed(msg, [error])) from None
        yield Grpc(call, channel, web)
        nursery.cancel_scope.cancel()


class Grpc:
    """An open connection to one node."""

    def __init__(self, call: Call, channel: Channel, web: Web) -> None:
        self.call = call
        self._channel = channel
        #: The web interface at the address that the user gave, for what gRPC cannot say. It may not be offered.
        self.web = web

    async def gossip(self) -> Gossip:
        """Ask the node about its cluster. Other calls will report why it refuses that."""
        try:
            answers = await self._exchange("Gossip/Read", {}, changes=False)
        except CallFailed as failure:
            return Gossip(is_ready=failure.status != Status.UNAVAILABLE)
        members = [member for answer in answers for member in answer.members]
        for member in members:
            host, port = member.http_end_point.address, member.http_end_point.port
            if member.is_alive and member.state == member.Leader and is_host(host) and is_port(port):
                return Gossip(Leader((host, port), member.instance_id.SerializeToString()), len(members) > 1)
        return Gossip(has_others=len(members) > 1, is_ready=False)

    async def lists_its_methods(self) -> bool:
        """Return whether the server has the service ServerFeatures, which came with 21.10."""
        try:
            await self._exchange("ServerFeatures/GetSupportedMethods", {}, changes=False)
        except CallFailed as failure:
            return failure.status != Status.UNIMPLEMENTED
        return True

    async def send(self, request: AdminRequest, method: str, /, **options: Any) -> list[Any]:
        """Call the method that does what `request` does over HTTP, and return its answers."""
        try:
            return await self._exchange(method, {"options": options}, changes=request.changes)
        except CallFailed as failure:
            self.call.may_have_changed = False
            refusal = failure
        # Outside the handler, because the server's own text may repeat a secret.
        raise await self._explain(request, method, refusal)

    async def send_for_one(self, request: AdminRequest, method: str, /, **options: Any) -> Any:
        """Like `send`, for a method that has exactly one answer."""
        answers = await self.send(request, method, **options)
        if len(answers) != 1:
            raise ProtocolError(f"{self.call.action}: the server sends {len(answers)} answers instead of one")
        return answers[0]

    async def _exchange(self, method: str, fields: Mapping[str, Any], *, changes: bool) -> list[Any]:
        """Make a call, and return its answers. Raises `CallFailed` if the peer refuses it."""
        call = self.call
        running = self._channel.call(method, call.authorization)
        answers, size = [], 0
        try:
            running.send(running.method.request(**fields), end=True)
            call.may_have_changed = changes
            while messages := await running.receive():
                # An endless series of empty messages has to end too.
                size += sum(len(message) + 100 for message in messages)
                if size > MAX_ANSWER:
                    raise ProtocolError(f"{call.action}: the server's answer has more than {MAX_ANSWER:,} bytes")
                answers += [running.method.response.FromString(message) for message in messages]
        except (DecodeError, MessageTooLarge) as error:
            raise ProtocolError(f"{call.action}: the server's answer cannot be read: {error}") from error
        except (CallNotProcessed, CallCut) as error:
            call.may_have_changed = changes and isinstance(error, CallCut)
            raise call.failure(ConnectionLost(str(error))) from error
        finally:
            running.cancel()
        call.may_have_changed = False
        return answers

    async def _explain(self, request: AdminRequest, method: str, failure: CallFailed) -> Exception:
        """Return the exception for a refusal."""
        call = self.call
        if failure.exception == "not-leader":
            return NotOverGrpc(_not_leader(call.action, failure))
        if failure.status == Status.UNIMPLEMENTED:
            if method.startswith("Projections/"):
                return NotOverGrpc(request.refusals[HTTPStatus.NOT_FOUND])
            return NotOverGrpc(Unsupported(f"the gRPC method {method}", "21.10"))
        status = _like_http(failure)
        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            is_rejected = status == HTTPStatus.UNAUTHORIZED or await self._is_token_rejected()
            error = call.rejected() if is_rejected else call.denied()
            # A proxy may admit only some methods.
            return error if failure.http_status is None else NotOverGrpc(error)
        names = {code.value: code.name for code in Status}
        shown = f"HTTP {status}" if failure.http_status else names.get(failure.status, str(failure.status))
        refusal = request.refusal(status, failure.details, call.secrets, shown)
        if failure.http_status == HTTPStatus.INTERNAL_SERVER_ERROR and _has_odd_name(request):
            return Unexplained(f"{refusal}; servers cannot say why they refuse a name that is not ASCII")
        # A follower says this about groups, and its web interface asks the leader.
        return NotOverGrpc(refusal) if isinstance(refusal, NotReady) and failure.details == _NOT_READY else refusal

    async def _is_token_rejected(self) -> bool:
        """Servers take the sender of an unknown token for anonymous. Every user may look up users."""
        if self.call.user is None or not self.call.user.token:
            return False
        try:
            await self._exchange("Users/Details", {"options": {"login_name": "admin"}}, changes=False)
        except CallFailed as failure:
            return failure.status in (Status.PERMISSION_DENIED, Status.UNAUTHENTICATED)
        return False


def _like_http(failure: CallFailed) -> int:
    if failure.http_status is not None:
        return failure.http_status
    if failure.status in (Status.UNKNOWN, Status.FAILED_PRECONDITION, Status.UNAVAILABLE):
        for text, status in _BY_TEXT.items():
            if failure.details.endswith(text):
                return status
    return _LIKE_HTTP.get(failure.status, HTTPStatus.INTERNAL_SERVER_ERROR)


def _has_odd_name(request: AdminRequest) -> bool:
    # The action shows each name as its repr, which escapes what is not printable.
    return not request.action.isascii() or "\\" in request.action


def _not_leader(action: str, failure: CallFailed) -> NotMaster:
    host, port = failure.trailers.get("leader-endpoint-host"), read_port(failure.trailers.get("leader-endpoint-port"))
    return not_leader(action, (host, port) if is_host(host) and port else None)
