"""The types that `wire/schema.pyi` promises for the replies of `execute` are those that arrive."""

import ast
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

from trio_extreme import (
    BadRequest,
    Credentials,
    InvalidArgument,
    OutcomeUnknown,
    Unsupported,
    messages,
    open_connection,
)
from trio_extreme.embedded import User, open_node
from trio_extreme.wire import schema
from trio_extreme.wire.commands import MESSAGES

FIELDS = {
    "event_stream_id": "people",
    "expected_version": -2,
    "max_count": 1,
    "subscription_group_name": "mailers",
    "filter": messages.Filter(type=messages.Filter.FilterType.Prefix, data=["people"]),
}


def promised_replies():
    stub = ast.parse(Path(schema.__file__).with_suffix(".pyi").read_text("utf-8"))
    return {
        message.name: set(ast.unparse(member.returns).split(" | "))
        for message in stub.body
        if isinstance(message, ast.ClassDef)
        for member in message.body
        if isinstance(member, ast.FunctionDef) and member.name == "_reply_type"
    }


async def test_each_request_gets_exactly_the_promised_types_of_reply(autojump_clock):
    seen = defaultdict(set)
    for version in ("4.1.1", "20.10", "26.1"):
        async with (
            open_node(port=None, version=version, users={"jane": User("secret")}) as node,
            open_connection(node.settings, connect=node.connect) as conn,
        ):
            for command, kind in MESSAGES.items():
                request = kind(**{name: FIELDS[name] for name in kind.DESCRIPTOR.fields_by_name if name in FIELDS})
                for credentials in (None, Credentials("jane", "secret")):
                    # Many messages are not for `execute`, and each version rejects or ignores some of the others.
                    with suppress(InvalidArgument, BadRequest, Unsupported, OutcomeUnknown):
                        reply = await conn.execute(request, command=command, credentials=credentials)
                        seen[kind.__name__].add(type(reply).__name__)
    assert seen == promised_replies()
