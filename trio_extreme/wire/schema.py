"""The protocol's messages and enumerations as Python classes; schema.pyi lists them.

They have a descriptor pool of their own. So they are tied to no release of protobuf, and cannot collide with
the generated messages of another client. Names are not sent, so the package name does not matter.
"""

import warnings
from enum import IntEnum

from google.protobuf.descriptor import Descriptor, EnumDescriptor
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from trio_extreme.wire.descriptor import DESCRIPTOR, REQUIRED

_PACKAGE = "trio_extreme.wire"


def _make_enum(descriptor: EnumDescriptor) -> type[IntEnum]:
    members = {value.name: value.number for value in descriptor.values}
    made: type[IntEnum] = IntEnum(descriptor.name, members, module=__name__)  # pyright: ignore[reportAssignmentType]
    return made


def _make_message(descriptor: Descriptor) -> type[Message]:
    message = GetMessageClass(descriptor)
    for enum in descriptor.enum_types:
        setattr(message, enum.name, _make_enum(enum))
    for nested in descriptor.nested_types:
        setattr(message, nested.name, _make_message(nested))
    return message


def fill_required(message: Message) -> None:
    """Set the required fields that are missing to 0, False or empty, also in the messages inside this one.

    Servers up to 21.10 fail if a required string or list is missing (docs/internals/protocol.md, 2.4).
    """
    descriptor = message.DESCRIPTOR
    for name in REQUIRED.get(descriptor.full_name.removeprefix(f"{_PACKAGE}."), ()):
        if not message.HasField(name):
            field = descriptor.fields_by_name[name]
            if field.message_type is None:
                setattr(message, name, field.default_value)
            else:
                getattr(message, name).SetInParent()
    for field, value in message.ListFields():
        if field.message_type is not None:
            for inner in [value] if hasattr(value, "DESCRIPTOR") else value:
                fill_required(inner)


_pool = DescriptorPool()
# A compiled protobuf returns a pool of its own class.
if type(_pool) is DescriptorPool:
    warnings.warn(
        "protobuf runs in pure Python, which makes trio_extreme ten times slower: install a release with a compiled "
        "wheel for this platform, and unset PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION",
        RuntimeWarning,
        stacklevel=2,
    )
_file = _pool.AddSerializedFile(DESCRIPTOR) or _pool.FindFileByName("messages.proto")
globals().update({name: _make_enum(enum) for name, enum in _file.enum_types_by_name.items()})
globals().update({name: _make_message(message) for name, message in _file.message_types_by_name.items()})
