"""How replies are encoded, depending on the server's version and its client's.

See docs/internals/protocol.md, 1.3 and 2.4.

Rule: every message that the node sends goes through `encode` or `Record.field_for`, so no other module has to know
this.
"""

from collections.abc import Iterable
from functools import cache
from typing import NamedTuple

from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from trio_extreme.wire.descriptor import DESCRIPTOR


class Form(NamedTuple):
    """The differences between servers and clients in the encoding of the same reply."""

    #: True if event numbers have 64 bits, and false for 32.
    wide: bool = True
    #: True if fields that are 0, false or empty are written (proto2). Otherwise they are left out (proto3).
    zeros: bool = True


def encode(message: Message, form: Form) -> bytes:
    """Return the message as the payload of a frame."""
    payload = message.SerializePartialToString()
    return payload if form.zeros else leave_out_zeros(type(message), payload)


def leave_out_zeros(kind: type[Message], payload: bytes) -> bytes:
    """Return the payload of a message of this kind without fields that are 0, false or empty.

    Decoding it as proto3 and encoding it again takes a third of the time of looking at each field.
    """
    return _without_presence(kind.DESCRIPTOR.full_name).FromString(payload).SerializeToString()


@cache
def _without_presence(name: str) -> type[Message]:
    return GetMessageClass(_pool().FindMessageTypeByName(name))


@cache
def _pool() -> DescriptorPool:
    """The messages as servers from 22.6 on define them: only fields that are messages can be present and empty."""
    file = FileDescriptorProto.FromString(DESCRIPTOR)
    _forget_presence(file.message_type)
    pool = DescriptorPool()
    pool.AddSerializedFile(file.SerializeToString())
    return pool


def _forget_presence(messages: Iterable[DescriptorProto]) -> None:
    for message in messages:
        _forget_presence(message.nested_type)
        # Each optional field has a oneof of its own, and there are no others.
        message.ClearField("oneof_decl")
        for field in message.field:
            field.ClearField("proto3_optional")
            field.ClearField("oneof_index")
