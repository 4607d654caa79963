"""Filters of `$all`, as gRPC has them for subscriptions and for groups."""

from __future__ import annotations

import json
from typing import Any

from google.protobuf.json_format import MessageToDict

from trio_extreme.embedded.grpc.errors import invalid_option
from trio_extreme.wire import schema

_Context, _Type = schema.Filter.FilterContext, schema.Filter.FilterType


def decode_filter(options: Any, kind: str) -> schema.Filter:
    """Return the same filter as requests over TCP have it, or one that leaves nothing out.

    `kind` is the server's name for the options. Raises `CallFailed` for a filter that lacks something.
    """
    if options.WhichOneof("filter_option") != "filter":
        return schema.Filter()
    wanted = options.filter
    if wanted.WhichOneof("window") is None:
        raise invalid_option(f"{kind}+Types+FilterOptions+WindowOneofCase")
    by = wanted.WhichOneof("filter")
    if by is None:
        shown = json.dumps(MessageToDict(wanted, preserving_proto_field_name=True))
        shown = shown.replace("{", "{ ").replace("}", " }").replace("{  }", "{ }")
        raise invalid_option(f"{kind}+Types+FilterOptions", shown)
    expression = getattr(wanted, by)
    return schema.Filter(
        context=_Context.StreamId if by == "stream_identifier" else _Context.EventType,
        type=_Type.Regex if expression.regex else _Type.Prefix,
        data=[expression.regex] if expression.regex else list(expression.prefix),
    )
