"""A connected client and its requests, as the handlers see them."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from google.protobuf.message import Message

from trio_extreme.embedded.requests.acl import Identity
from trio_extreme.embedded.storage.encoding import Form, encode
from trio_extreme.embedded.storage.records import NARROW_TOMBSTONE, WIDE_TOMBSTONE
from trio_extreme.embedded.versions import ServerVersion
from trio_extreme.model.values import Credentials
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import encode_frame

COMPLETED = {Command[name]: reply for reply in Command if (name := reply.name.removesuffix("_COMPLETED")) != reply.name}
"""The command that answers each request."""


@dataclass(eq=False, slots=True)
class Client:
    """The state of one connection. `send` queues a frame, and `close` hangs up after the queued frames."""

    version: ServerVersion
    send: Callable[[bytes], None]
    close: Callable[[], None]
    #: The connection name and the protocol version from IdentifyClient (docs/internals/protocol.md, 1.3).
    name: str = ""
    protocol_version: int = 0
    #: The credentials of the last Authenticate, even if wrong, and its result. They apply to frames without their own.
    login: Credentials | None = None
    identity: Identity | None = None
    #: By the correlation id of the subscribe request.
    subscriptions: dict[bytes, Any] = field(default_factory=dict)
    #: True for a gRPC call.
    is_call: bool = False
    #: For a TCP connection: the changes that wait for the check of their rights, and may overtake each other.
    unchecked: list[Request] | None = None

    def __repr__(self) -> str:
        return f"<Client {self.name!r}, version {self.protocol_version}>"

    @property
    def form(self) -> Form:
        """The encoding of replies to this client."""
        is_wide = self.protocol_version > 0 or not self.version.narrows_numbers
        return Form(wide=is_wide, zeros=not self.version.omits_zeros)

    def number(self, number: int) -> int:
        """Convert a stream's last number for this client: that of a tombstone may not fit into 32 bits."""
        return number if number != WIDE_TOMBSTONE or self.form.wide else NARROW_TOMBSTONE

    def reply(self, command: Command, correlation: bytes, payload: bytes = b"") -> None:
        self.send(encode_frame(command, correlation, payload))


class Request(NamedTuple):
    """A decoded request. An `identity` of None is anonymous."""

    client: Client
    correlation: bytes
    identity: Identity | None
    command: Command
    message: Any

    def reply(self, command: Command, message: Message) -> None:
        self.client.reply(command, self.correlation, encode(message, self.client.form))

    def complete(self, message: Message) -> None:
        self.client.reply(COMPLETED[self.command], self.correlation, encode(message, self.client.form))


class Refusal(Exception):
    """The request is invalid. The node answers BadRequest and keeps the connection open."""


class NeverAnswered(Exception):
    """Real servers fail internally on this request and never answer, so the node does not either."""


def require(condition: bool, text: str) -> None:  # noqa: FBT001 - like `assert`
    """Refuse the request unless the condition holds."""
    if not condition:
        raise Refusal(text)
