"""Every message and enumeration against the servers' own definitions, and what is written and read of them."""

import os
import subprocess
import sys
from operator import attrgetter

import pytest
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet

from tests.wire.protocol import ENUMS, MESSAGES
from trio_extreme.wire import schema
from trio_extreme.wire.descriptor import REQUIRED

TYPES = {
    FieldDescriptor.TYPE_BYTES: "bytes",
    FieldDescriptor.TYPE_STRING: "string",
    FieldDescriptor.TYPE_BOOL: "bool",
    FieldDescriptor.TYPE_INT32: "int32",
    FieldDescriptor.TYPE_INT64: "int64",
}
# We use the terms of servers up to 5.0 for later fields too.
OLD_NAMES = {
    "require_leader": "require_master",
    "http_address": "external_http_address",
    "http_port": "external_http_port",
}
OLD_MESSAGES = {"NotHandled.LeaderInfo": "NotHandled.MasterInfo"}


def message_class(name):
    return attrgetter(OLD_MESSAGES.get(name, name))(schema)


def type_name(field):
    named = field.message_type or field.enum_type
    return named.name if named else TYPES[field.type]


def fields_on_the_wire(data):
    """Decode the fields without our schema, as (number, value)."""
    return [(field.field_number, field.data) for field in UnknownFieldSet(Empty.FromString(data))]


def all_messages(descriptors, prefix=""):
    names = {f"{prefix}{descriptor.name}" for descriptor in descriptors}
    return names.union(*(all_messages(d.nested_types, f"{prefix}{d.name}.") for d in descriptors))


@pytest.mark.parametrize("name", MESSAGES)
def test_fields_are_those_of_the_servers(name):
    ours = {field.number: field for field in message_class(name).DESCRIPTOR.fields}
    assert sorted(ours) == [field.number for field in MESSAGES[name]]
    for field in MESSAGES[name]:
        mine = ours[field.number]
        assert mine.name == OLD_NAMES.get(field.names[0], field.names[0])
        # int32 and int64 have the same encoding, so a widened field stays compatible.
        assert type_name(mine) == field.types[-1]
        value = getattr(message_class(name)(), mine.name)
        assert hasattr(value, "extend") == (field.label == "repeated")
    required = [ours[field.number].name for field in required_fields(name)]
    assert list(REQUIRED.get(OLD_MESSAGES.get(name, name), ())) == required


def test_there_is_no_other_message():
    file = schema.NewEvent.DESCRIPTOR.file
    ours = all_messages(file.message_types_by_name.values())
    own = {"StreamEventsAppeared", "PersistentSubscriptionStreamEventsAppeared", "HandedEvent"}
    assert ours == MESSAGES.keys() - OLD_MESSAGES.keys() | own
    assert REQUIRED.keys() <= ours


@pytest.mark.parametrize("name", ENUMS)
def test_enumerations_are_those_of_the_servers(name):
    enum = attrgetter(name)(schema)
    assert {member.value: member.name for member in enum} == {value: names[0] for value, names in ENUMS[name].items()}


def required_fields(name):
    return [field for field in MESSAGES[name] if field.label == "required"]


@pytest.mark.parametrize("name", MESSAGES)
def test_everything_required_is_written_when_nothing_is_set(name):
    message = message_class(name)()
    schema.fill_required(message)
    check_written(name, message.SerializeToString())


def check_written(name, data):
    for field, (number, value) in zip(required_fields(name), fields_on_the_wire(data), strict=True):
        assert number == field.number
        assert not value or field.types[-1] in MESSAGES
        if field.types[-1] in MESSAGES:
            assert isinstance(value, bytes)
            check_written(field.types[-1], value)


def test_fill_required_keeps_given_values():
    message = schema.ReadStreamEvents(event_stream_id="s", from_event_number=-1, require_master=True)
    schema.fill_required(message)
    assert message == schema.ReadStreamEvents(
        event_stream_id="s", from_event_number=-1, max_count=0, resolve_link_tos=False, require_master=True
    )


def test_fill_required_fills_repeated_messages():
    message = schema.WriteEvents(events=[schema.NewEvent(), schema.NewEvent(event_type="t"), schema.NewEvent()])
    schema.fill_required(message)
    for event in message.events:
        assert [number for number, _ in fields_on_the_wire(event.SerializeToString())] == [1, 2, 3, 4, 5]


def test_fill_required_fills_optional_messages_only_if_present():
    message = schema.ResolvedEvent()
    schema.fill_required(message)
    assert not message.HasField("link")
    message.link.event_number = 3
    schema.fill_required(message)
    assert message.link.HasField("event_type")
    assert message.link.event_number == 3


@pytest.mark.parametrize("name", MESSAGES)
def test_an_empty_payload_is_a_message_of_zeros(name):
    """Servers from 22.6 write no zeros, older ones leave out required messages."""
    message = message_class(name).FromString(b"")
    for field in message.DESCRIPTOR.fields:
        assert not getattr(message, field.name) or field.message_type is not None
    assert message.ListFields() == []


@pytest.mark.parametrize(
    "name", [name for name, fields in MESSAGES.items() if any("Result" in f.types[-1] for f in fields)]
)
def test_an_unknown_result_is_not_taken_for_success(name):
    number = next(field.number for field in MESSAGES[name] if "Result" in field.types[-1])
    data = bytes([number << 3, 99])
    message = message_class(name).FromString(data)
    assert message.result == 99
    assert message.SerializeToString() == data


def test_unknown_fields_survive():
    data = bytes.fromhex("f2 7d 03 61 62 63")
    assert schema.Filter.FromString(data).SerializeToString() == data


@pytest.mark.parametrize(
    ("number", "written"),
    [(-2, "feffffffffffffffff01"), (-2147483648, "80808080f8ffffffff01"), (2**63 - 1, "ffffffffffffffff7f")],
)
def test_numbers_on_the_wire(number, written):
    """The vectors of docs/internals/protocol.md, 1.1."""
    data = schema.WriteEvents(expected_version=number).SerializeToString()
    assert data.hex() == f"10{written}"
    assert schema.WriteEvents.FromString(data).expected_version == number


def test_no_other_clients_messages_can_collide_with_ours():
    with pytest.raises(KeyError):
        descriptor_pool.Default().FindMessageTypeByName(schema.NewEvent.DESCRIPTOR.full_name)


def test_pure_python_protobuf_is_warned_of():
    environment = os.environ | {"PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "python"}
    program = [sys.executable, "-W", "error::RuntimeWarning", "-c", "from trio_extreme import open_connection"]
    ended = subprocess.run(program, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 1
    assert "protobuf runs in pure Python" in ended.stderr
