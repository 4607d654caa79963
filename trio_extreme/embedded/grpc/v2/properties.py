"""The properties of a record, as the JSON metadata that reads return for it."""

import json
import math
from collections.abc import Mapping
from typing import Any

from trio_extreme.embedded.grpc.errors import handler_failed
from trio_extreme.grpc.messages import streams_v2

_FORMATS = streams_v2.SchemaInfo.DESCRIPTOR.fields_by_name["format"].enum_type
JSON_FORMAT: int = _FORMATS.values_by_name["SCHEMA_FORMAT_JSON"].number
FORMAT_NAMES: dict[int, str] = {
    value.number: value.name.removeprefix("SCHEMA_FORMAT_").title() for value in _FORMATS.values if value.number
}


class UnreadableProperty(Exception):
    """A `Value` has no field set, or an empty key. Servers store it, and then fail whenever they read the event."""


def encode_metadata(record: Any) -> bytes:
    """Return properties and schema as JSON. Raises `UnreadableProperty`, and `CallFailed` where servers fail."""
    schema = record.schema
    members = _encode_members(record.properties)
    format_name = _encode_text(FORMAT_NAMES.get(schema.format, str(schema.format)))
    # Servers add these to the properties when they write, and fail if the name is taken.
    stored = {}
    if schema.format != JSON_FORMAT:
        stored["$schema.format"] = format_name
    if schema.HasField("id"):
        stored["$schema.id"] = _encode_text(schema.id)
    if stored.keys() & members.keys():
        raise handler_failed()
    members |= stored | {"$schema.name": _encode_text(schema.name), "$schema.format": format_name}
    return _encode_object(members).encode()


def _encode_members(fields: Mapping[str, Any]) -> dict[str, str]:
    # Servers keep the order in which the client sent them, which protobuf hides here.
    return {name: _encode_value(fields[name]) for name in sorted(fields)}


def _encode_object(members: Mapping[str, str]) -> str:
    return _enclose("{", [f"{_encode_text(name)}: {value}" for name, value in members.items()], "}")


def _enclose(begin: str, items: list[str], end: str) -> str:
    return f"{begin} {', '.join(items)} {end}" if items else f"{begin} {end}"


def _encode_value(value: Any) -> str:
    match value.WhichOneof("kind"):
        case "null_value":
            return "null"
        case "bool_value":
            return json.dumps(value.bool_value)
        case "number_value":
            return _encode_number(value.number_value)
        case "string_value":
            return _encode_text(value.string_value)
        case "list_value":
            return _enclose("[", [_encode_value(item) for item in value.list_value.values], "]")
        case "struct_value" if "" not in value.struct_value.fields:
            return _encode_object(_encode_members(value.struct_value.fields))
    raise UnreadableProperty


def _encode_number(number: float) -> str:
    text = json.dumps(number)
    return text.removesuffix(".0") if math.isfinite(number) else f'"{text}"'


def _encode_text(text: str) -> str:
    return json.dumps(text, ensure_ascii=False).replace("<", "\\u003c").replace(">", "\\u003e")
