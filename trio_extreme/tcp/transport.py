"""The TCP protocol as the engine's transport: which functions encode an operation and read its answers."""

from collections.abc import Awaitable, Callable, Sequence
from http import HTTPStatus
from typing import Any, NamedTuple, NoReturn

import trio

from trio_extreme.engine.codec import Answer, ByOperation, Encoder
from trio_extreme.engine.gossip import MAX_GOSSIP, Member
from trio_extreme.engine.session import SessionContext
from trio_extreme.engine.transport import Transport
from trio_extreme.errors import ProtocolError
from trio_extreme.model.events import Positioned
from trio_extreme.model.values import Credentials
from trio_extreme.net.http import Request, exchange
from trio_extreme.net.transport import Address
from trio_extreme.operations.base import Operation
from trio_extreme.operations.checks import CheckLeader
from trio_extreme.operations.filtering import CheckFilterSupport, ReadFiltered, SubscribeFiltered
from trio_extreme.operations.node import Ping, Raw, Scavenge
from trio_extreme.operations.persistent import ConfigureGroup, Connect, DeleteGroup, GroupColumns
from trio_extreme.operations.reading import ReadAll, ReadOne, ReadStream
from trio_extreme.operations.subscribing import Subscribe
from trio_extreme.operations.writing import Append, CommitTransaction, Delete, StartTransaction, WriteTransaction
from trio_extreme.tcp import groups, node, reading, subscribing, writing
from trio_extreme.tcp.batch import Frames
from trio_extreme.tcp.gossip import TARGET, read_gossip
from trio_extreme.tcp.refusals import raise_refusal
from trio_extreme.tcp.session import TcpSession
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import HEADER_SIZE, LENGTH_SIZE, encode_credentials


def _refuse(_: Operation[Any], asked: int, command: int, payload: bytes) -> NoReturn:
    raise_refusal(asked, command, payload)


class Coding(NamedTuple):
    """The functions for one kind of operation: `read` takes its usual answer, and `refuse` any other."""

    encode: Encoder
    read: Callable[[Any, bytes], Any]
    refuse: Callable[[Any, int, int, bytes], Any] = _refuse


CODINGS = ByOperation[Coding](
    {
        Append: Coding(writing.encode_append, writing.read_append),
        Frames: Coding(lambda frames: (Command.WRITE_EVENTS, frames.data), lambda _operation, _payload: None),
        Delete: Coding(writing.encode_delete, writing.read_delete),
        StartTransaction: Coding(writing.encode_start, writing.read_start),
        WriteTransaction: Coding(writing.encode_write, writing.read_write),
        CommitTransaction: Coding(writing.encode_commit, writing.read_commit),
        ReadOne: Coding(reading.encode_read_one, reading.read_one),
        ReadStream: Coding(reading.encode_read_stream, reading.read_stream_page),
        ReadAll: Coding(reading.encode_read_all, reading.read_log_page),
        ReadFiltered: Coding(reading.encode_read_filtered, reading.read_filtered_page, reading.refuse_filtered),
        CheckFilterSupport: Coding(reading.encode_probe, reading.read_probe, reading.refuse_probe),
        Subscribe: Coding(subscribing.encode_subscribe, subscribing.read_confirmation, subscribing.refuse_subscription),
        SubscribeFiltered: Coding(
            subscribing.encode_subscribe_filtered, subscribing.read_confirmation, subscribing.refuse_subscription
        ),
        ConfigureGroup: Coding(groups.encode_configure, groups.read_change),
        DeleteGroup: Coding(groups.encode_delete, groups.read_change),
        Connect: Coding(groups.encode_connect, groups.read_confirmation, subscribing.refuse_subscription),
        CheckLeader: Coding(groups.encode_check, lambda _operation, _payload: None, groups.refuse_check),
        Ping: Coding(node.encode_ping, lambda _operation, _payload: None),
        node.Identify: Coding(node.encode_identify, lambda _operation, _payload: True, node.refuse_identify),
        Scavenge: Coding(node.encode_scavenge, node.read_scavenge),
        Raw: Coding(node.encode_raw, node.read_raw, node.refuse_raw),
    }
)

ANSWERS: dict[int, int] = {
    **{command: command + 1 for command in Command},
    # The protocol skips 0xBD (docs/internals/protocol.md, pitfall 35).
    Command.FILTERED_READ_ALL_EVENTS_BACKWARD: Command.FILTERED_READ_ALL_EVENTS_BACKWARD_COMPLETED,
    Command.FILTERED_SUBSCRIBE_TO_STREAM: Command.SUBSCRIPTION_CONFIRMATION,
}
"""The command of the usual answer to each request."""


class TcpTransport(Transport):
    """The protocol of servers up to 23.10."""

    encoders = ByOperation[Encoder]({kind: coding.encode for kind, coding in CODINGS.items()})
    overhead = LENGTH_SIZE + HEADER_SIZE

    def encode_credentials(self, credentials: Credentials) -> bytes:
        return encode_credentials(credentials)

    def decide[T](self, operation: Operation[T], command: int, answer: Answer) -> T:
        coding = CODINGS[operation.__class__]
        value: T
        if answer[0] == ANSWERS[command]:
            value = coding.read(operation, answer[1])
        else:
            value = coding.refuse(operation, command, *answer)
        return value

    def decode_events(self, bodies: Sequence[bytes]) -> tuple[Sequence[Positioned], ProtocolError | None]:
        return subscribing.decode_events(bodies)

    def decode_group_events(self, bodies: Sequence[bytes]) -> GroupColumns:
        return groups.decode_events(bodies)

    def open_session(
        self,
        context: SessionContext,
        stream: trio.abc.Stream,
        address: Address,  # noqa: ARG002 - frames do not name their server
        reopen: Callable[[], Awaitable[trio.abc.Stream]],  # noqa: ARG002 - one socket carries everything
    ) -> TcpSession:
        return TcpSession(context, stream)

    async def read_gossip(
        self,
        stream: trio.abc.Stream,
        authority: str,
        credentials: Credentials | None,  # noqa: ARG002 - the web port may lack the TLS that the TCP port has
        *,
        secure: bool,  # noqa: ARG002 - HTTP/1.1 does not name its scheme
    ) -> list[Member]:
        """Ask the web interface: the TCP protocol has no request for gossip."""
        request = Request("GET", TARGET, (("accept", "application/json"),))
        response = await exchange(stream, authority, request, max_body=MAX_GOSSIP)
        if response.status != HTTPStatus.OK:
            msg = f"it answers {response.status} to /gossip"
            if response.status == HTTPStatus.UNAUTHORIZED:
                msg += ": it is not open to everybody (OverrideAnonymousEndpointAccessForGossip)"
            raise ProtocolError(msg)
        return read_gossip(response.body)
