"""Filters of `$all`, as gRPC has them for subscriptions and for groups."""

import json
from typing import Any

from google.protobuf.json_format import MessageToDict

from trio_extreme.embedded.grpc.errors import invalid_option
from trio_extreme.wire import schema

_Context, _Type = schema.Filter.FilterContext, schema.Filter.FilterType


def decode_filter(wanted: Any, kind: str) -> schema.Filter:
    """Return the filter of a read as requests over TCP have it. Raises `CallFailed` if it lacks something.

    `kind` is the server's name for the options around it.
    """
    if wanted.WhichOneof("window") is None:
        raise invalid_option(f"{kind}+Types+FilterOptions+WindowOneofCase")
    if wanted.WhichOneof("filter") is None:
        shown = json.dumps(MessageToDict(wanted, preserving_proto_field_name=True))
        shown = shown.replace("{", "{ ").replace("}", " }").replace("{  }", "{ }")
        raise invalid_option(f"{kind}+Types+FilterOptions", shown)
    return _convert(wanted)


def decode_group_filter(options: Any) -> schema.Filter:
    """Return the filter in a group's `AllOptions`, or one that leaves nothing out. It needs no window."""
    if not options.HasField("filter"):
        return schema.Filter()
    if options.filter.WhichOneof("filter") is None:
        raise invalid_option("PersistentSubscriptions.CreateReq+Types+AllOptions+Types+FilterOptions+FilterOneofCase")
    return _convert(options.filter)


def _convert(wanted: Any) -> schema.Filter:
    by = wanted.WhichOneof("filter")
    expression = getattr(wanted, by)
    return schema.Filter(
        context=_Context.StreamId if by == "stream_identifier" else _Context.EventType,
        type=_Type.Regex if expression.regex else _Type.Prefix,
        data=[expression.regex] if expression.regex else list(expression.prefix),
    )
