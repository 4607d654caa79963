"""Encodes JSON as a `google.protobuf.Value`, one level at a time.

A projection's state can have 128 levels, but protobuf 8 refuses to serialize a message that is nested so deeply.
"""

from typing import Any

from google.protobuf.json_format import ParseDict
from google.protobuf.struct_pb2 import Value

from trio_extreme.embedded.storage.records import encode_varint

_LENGTH_DELIMITED = 2


def encode_as_first_field(value: Any) -> bytes:
    """Return a message whose field 1 has the value, as in `StateResp`, `ResultResp` and `ListValue`."""
    return _field(1, _encode(value))


def _encode(value: Any) -> bytes:
    if isinstance(value, dict):
        entries = [_field(1, key.encode()) + _field(2, _encode(item)) for key, item in value.items()]
        return _field(Value.STRUCT_VALUE_FIELD_NUMBER, b"".join(_field(1, entry) for entry in entries))
    if isinstance(value, list):
        return _field(Value.LIST_VALUE_FIELD_NUMBER, b"".join(map(encode_as_first_field, value)))
    return ParseDict(value, Value()).SerializeToString()


def _field(number: int, content: bytes) -> bytes:
    return encode_varint(number << 3 | _LENGTH_DELIMITED) + encode_varint(len(content)) + content
