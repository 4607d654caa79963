"""No request crashes a handler of the node: each field of each request gets every boundary value, and each case."""

import logging
from contextlib import suppress
from uuid import uuid4

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message_factory import GetMessageClass

from tests.grpc.client import frame, named, open_client, proposed, read_options
from trio_extreme.embedded import open_node, run_inline
from trio_extreme.embedded.grpc.http2 import RequestReset
from trio_extreme.grpc.messages import METHODS

SIGNED_32, SIGNED_64 = (-(2**31), -1, 0, 1, 2**31 - 1), (-(2**63), -2, -1, 0, 1, 2**63 - 1)
VALUES = {
    FieldDescriptor.TYPE_BOOL: (False, True),
    FieldDescriptor.TYPE_INT32: SIGNED_32,
    FieldDescriptor.TYPE_UINT32: (0, 1, 2**31, 2**32 - 1),
    FieldDescriptor.TYPE_INT64: SIGNED_64,
    FieldDescriptor.TYPE_SINT64: (-6, -5, -4, *SIGNED_64),
    FieldDescriptor.TYPE_UINT64: (0, 1, 2**63 - 1, 2**63, 2**64 - 2, 2**64 - 1),
    FieldDescriptor.TYPE_STRING: ("", "$all", "(ć\n\0"),
    FieldDescriptor.TYPE_BYTES: (b"", b"$all", b"$$", b"caf\xe9\n\0"),
}

GROUP = {"group_name": "group"}
SETTINGS = {"read_batch_size": 2, "history_buffer_size": 10, "message_timeout_ms": 500, "extra_statistics": True}
FILTER = {"stream_identifier": {"prefix": ["s"]}, "max": 32, "checkpointIntervalMultiplier": 1}
INDEX = FILTER | {"stream_identifier": {"prefix": ["$idx-all"]}}
IDS = {"uuid_option": {"string": {}}}
RECORD = {"schema": {"format": "SCHEMA_FORMAT_JSON", "name": "tested"}, "stream": "s"}
USER = {"login_name": "ops"}
LAST = {"position": {"commit_position": 2**63 - 1}}


def options(*each):
    return [[{"options": one}] for one in each]


def both_ways(read):
    return read, read | {"read_direction": "Backwards"}, {**read, "count": None, "subscription": {}}


CONSUMING = {"options": named("s") | GROUP | IDS | {"buffer_size": 1}}
VALID = {
    "Streams/Read": options(
        *both_ways(read_options("s")), *both_ways({"all": {"start": {}}, "count": 10, "filter": INDEX, **IDS})
    ),
    "Streams/Read of $all": options(*both_ways({"all": LAST, "count": 10, "filter": FILTER, **IDS})),
    "Streams/Append": [[{"options": named("s") | {"any": {}}}, {"proposed_message": proposed()}]],
    "Streams/BatchAppend": [
        [{"options": named("s") | {"any": {}}, "proposed_messages": [proposed()], "is_final": True}]
    ],
    "Streams/Delete": options(named("s") | {"any": {}}),
    "Streams/Tombstone": options(named("t") | {"any": {}}),
    "StreamsService/AppendSession": [[{"stream": "s", "records": [RECORD]}]],
    "StreamsService/AppendRecords": [[{"records": [RECORD], "checks": [{"stream_state": {"stream": "none"}}]}]],
    "PersistentSubscriptions/Create": options(named("s") | GROUP | {"settings": SETTINGS}),
    "PersistentSubscriptions/Create of $all": options(
        GROUP | {"settings": SETTINGS, "all": {"start": {}, "filter": FILTER}}
    ),
    "PersistentSubscriptions/Update": options(named("s") | GROUP | {"settings": SETTINGS}),
    "PersistentSubscriptions/Delete": options(named("s") | GROUP),
    "PersistentSubscriptions/Read": [[CONSUMING, {"nack": {"ids": [{"string": str(uuid4())}]}}]],
    "PersistentSubscriptions/GetInfo": options(named("s") | GROUP),
    "PersistentSubscriptions/List": options({"list_all_subscriptions": {}}),
    "PersistentSubscriptions/ReplayParked": options(named("s") | GROUP | {"no_limit": {}}),
    "PersistentSubscriptions/RestartSubsystem": [[{}]],
    **{f"Users/{name}": options(USER | {"password": "x"}) for name in ("Create", "Update")},
    **{f"Users/{name}": options(USER) for name in ("Details", "Disable", "Enable", "ResetPassword", "Delete")},
    "Users/ChangePassword": options(USER | {"current_password": "changeit", "new_password": "changeit"}),
    **{f"Operations/{name}": options({}) for name in ("StartScavenge", "StopScavenge")},
    **{f"Operations/{name}": [[{}]] for name in ("MergeIndexes", "SetNodePriority", "RestartPersistentSubscriptions")},
    "Gossip/Read": [[{}]],
    "Monitoring/Stats": [[{"refresh_time_period_in_ms": 1000}]],
    "ServerFeatures/GetSupportedMethods": [[{}]],
}
"""Valid calls of each method, as lists of messages."""


def copy_of(message):
    return type(message).FromString(message.SerializeToString())


def variants(message):
    """Yield copies of a message in which one field, at any depth, is missing, empty or at a boundary."""
    for field in message.DESCRIPTOR.fields:
        held = getattr(message, field.name)
        blank = copy_of(message)
        blank.ClearField(field.name)
        if blank != message:
            yield blank
        if field.message_type is None:
            values = [*field.enum_type.values_by_number, 99] if field.enum_type else VALUES[field.type]
        elif field.message_type.GetOptions().map_entry:
            continue
        else:
            inner = held
            if is_list(held):
                inner = held[0] if held else GetMessageClass(field.message_type)()
            values = [type(inner)(), *variants(inner)]
        for value in values:
            changed = copy_of(blank)
            changed.MergeFrom(type(message)(**{field.name: [value] if is_list(held) else value}))
            yield changed


def is_list(value):
    return hasattr(value, "append")


def calls_of(name):
    """Yield the encoded messages of each call that differs from a valid one in one place."""
    kind = METHODS[name.partition(" ")[0]].request
    yield []
    for fields in VALID[name]:
        valid = [kind(**one) for one in fields]
        for index, message in enumerate(valid):
            for variant in (message, *variants(message)):
                yield [one.SerializeToString() for one in (*valid[:index], variant, *valid[index + 1 :])]


async def make_call(client, method, bodies):
    # A consumer stays for one tick of its group.
    call = client.call(method, metadata={"grpc-timeout": "1100m" if method.startswith("Persistent") else "10m"})
    with suppress(RequestReset):
        await call.request.send(b"".join(map(frame, bodies)), end=True)
    await call.ended.wait()
    return call


async def use_and_delete_groups(client):
    """Invalid settings may do their harm only when a group delivers an event, or at its next tick."""
    for group in (
        (await client.ask("PersistentSubscriptions/List", list_all_subscriptions={}))
        .answers[0]
        .get("subscriptions", ())
    ):
        stream = group["event_source"]
        names = ({"all": {}} if stream == "$all" else named(stream)) | {"group_name": group.get("group_name", "")}
        request = METHODS["PersistentSubscriptions/Read"].request(options=names | IDS | {"buffer_size": 1})
        await make_call(client, "PersistentSubscriptions/Read", [request.SerializeToString()])
        assert (await client.ask("PersistentSubscriptions/Delete", **names)).code == "OK"


SLOW = ("/Read", "/Create", "/Update", "Append")
CASES = [
    pytest.param("26.1", False, name, marks=[pytest.mark.long] if any(part in name for part in SLOW) else [])
    for name in VALID
]
CASES += [
    pytest.param(version, True, name, marks=pytest.mark.long)
    for version in ("22.10", "26.1")
    for name in VALID
    if version == "26.1" or not name.startswith("StreamsService")
]


@pytest.mark.parametrize(("version", "has_file", "name"), CASES)
@pytest.mark.usefixtures("autojump_clock")
async def test_no_value_crashes_a_handler(version, has_file, name, tmp_path, caplog):
    method = name.partition(" ")[0]
    path = tmp_path / "node.db" if has_file else None
    async with (
        open_node(port=None, version=version, path=path, run_sync=run_inline, insecure=True) as node,
        open_client(node) as client,
    ):
        await client.append("s", proposed(), proposed())
        crashed = []
        for bodies in calls_of(name):
            if method.startswith("PersistentSubscriptions") and not method.endswith("Create"):
                await client.ask("PersistentSubscriptions/Create", **named("s"), **GROUP, settings=SETTINGS)
            await make_call(client, method, bodies)
            if method.startswith("PersistentSubscriptions") and method.endswith(("Create", "Update")):
                await use_and_delete_groups(client)
            if errors := [record.exc_info[1] for record in caplog.records if record.levelno >= logging.ERROR]:
                crashed.append((errors, [METHODS[method].request.FromString(body) for body in bodies]))
            caplog.clear()
        assert crashed == []
        assert await client.append("last", proposed())


async def test_every_method_of_the_node_is_tried(client):
    (answer,) = (await client.ask("ServerFeatures/GetSupportedMethods")).answers
    served = {f"/{one['service_name']}/{one['method_name']}" for one in answer["methods"]}
    assert served == {METHODS[name.partition(" ")[0]].path.lower() for name in VALID}
