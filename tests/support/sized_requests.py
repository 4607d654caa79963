"""Requests whose size a test chooses."""

from trio_extreme.engine.codec import ByOperation
from trio_extreme.operations.node import Ping
from trio_extreme.tcp.transport import TcpTransport
from trio_extreme.wire.commands import Command


class Sized(Ping):
    """A request whose frame has this many bytes."""

    def __init__(self, size):
        self.size = size


class SizingCodec(TcpTransport):
    """Encodes only `Sized`."""

    encoders = ByOperation({Sized: lambda ping: (Command.PING, bytes(ping.size - TcpTransport.overhead))})
