"""The messages of Event Store's gRPC services: `streams.ReadReq`, `users.CreateReq.Options`, `shared.UUID`.

They live in a descriptor pool of their own, so that another client's generated messages cannot collide with them.
"""

from __future__ import annotations

from graphlib import TopologicalSorter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from google.protobuf import any_pb2, duration_pb2, empty_pb2, struct_pb2, timestamp_pb2
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass

_COMPILED = Path(__file__).with_name("messages.binpb")
_GOOGLE = [any_pb2, duration_pb2, empty_pb2, struct_pb2, timestamp_pb2]


def _make_class(descriptor: Any) -> Any:
    message = GetMessageClass(descriptor)
    # protobuf 4.22 does not make nested messages attributes by itself.
    for nested in descriptor.nested_types:
        setattr(message, nested.name, _make_class(nested))
    return message


def _load() -> dict[str, Any]:
    """Return a namespace of message classes for each .proto file, by its name."""
    files = [FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb) for module in _GOOGLE]
    files += FileDescriptorSet.FromString(_COMPILED.read_bytes()).file
    by_name = {file.name: file for file in files}
    pool = DescriptorPool()
    for name in TopologicalSorter({file.name: list(file.dependency) for file in files}).static_order():
        pool.AddSerializedFile(by_name[name].SerializeToString())
    modules = {}
    for name in by_name:
        module = {short: _make_class(kind) for short, kind in pool.FindFileByName(name).message_types_by_name.items()}
        modules[name.rpartition("/")[2].removesuffix(".proto")] = SimpleNamespace(**module)
    return modules


_modules = _load()
# Typed as Any: the classes are made when this is imported, and stubs for 170 of them would be longer than their users.
streams: Any = _modules["streams"]
persistent_subscriptions: Any = _modules["persistent_subscriptions"]
projections: Any = _modules["projections"]
operations: Any = _modules["operations"]
monitoring: Any = _modules["monitoring"]
gossip: Any = _modules["gossip"]
users: Any = _modules["users"]
server_features: Any = _modules["server_features"]
shared: Any = _modules["shared"]
status: Any = _modules["status"]
google: Any = SimpleNamespace(
    **{
        name: kind
        for file in ("any", "duration", "empty", "struct", "timestamp")
        for name, kind in vars(_modules[file]).items()
    }
)
