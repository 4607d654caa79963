"""New events, recorded events, and sequences of them."""

import json
import math
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID

import pytest
from hypothesis import given, strategies as st

from trio_extreme.errors import InvalidArgument, ProtocolError
from trio_extreme.model.events import LINK_TYPE, MAX_EVENT_SIZE, Event, Events, NewEvent, RecordedEvent
from trio_extreme.wire import schema

ID = UUID("01234567-89ab-cdef-0123-456789abcdef")
OTHER = UUID("11111111-2222-3333-4444-555555555555")


# New events.


def test_defaults():
    event = NewEvent("\u0160ta \U0001f600")
    assert (event.type, event.data, event.metadata, event.is_json) == ("\u0160ta \U0001f600", b"", b"", False)
    assert event.id == event.id
    assert event.id_bytes == event.id.bytes_le


def test_ids_are_random_version_4():
    ids = {NewEvent("t").id for _ in range(200)}
    assert len(ids) == 200
    assert {(each.version, each.variant) for each in ids} == {(4, "specified in RFC 4122")}


def test_a_given_id_is_in_the_order_of_the_wire():
    event = NewEvent("t", id=ID)
    assert event.id == ID
    assert event.id_bytes.hex() == "67452301ab89efcd0123456789abcdef"


def test_json():
    event = NewEvent.json("t", {"name": "Pera Peri\u0107", "n": [1, None]}, {"by": "me"}, id=ID)
    assert event.data == '{"name":"Pera Peri\u0107","n":[1,null]}'.encode()
    assert event.metadata == b'{"by":"me"}'
    assert event.is_json
    assert event.id == ID
    assert NewEvent.json("t", None).data == b"null"
    assert NewEvent.json("t", {}).metadata == b""


def test_json_uses_the_default_function():
    event = NewEvent.json("t", {"at": datetime(2020, 1, 1, tzinfo=UTC)}, {"id": ID}, default=str)
    assert event.data == b'{"at":"2020-01-01 00:00:00+00:00"}'
    assert json.loads(event.metadata) == {"id": str(ID)}


def deeply_nested():
    value = []
    for _ in range(100_000):
        value = [value]
    return value


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf, object(), b"", {1, 2}, "\ud800", deeply_nested()])
def test_values_without_a_json_form_are_refused(value):
    with pytest.raises(InvalidArgument, match=r"^data cannot be written as JSON"):
        NewEvent.json("t", {"x": value})
    with pytest.raises(InvalidArgument, match=r"^metadata cannot be written as JSON"):
        NewEvent.json("t", {}, {"x": value})


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"type": ""}, "^type must be a non-empty string, not ''"),
        ({"type": 3}, "^type must be a non-empty string, not 3"),
        ({"type": b"t"}, "^type must be a non-empty string, not b't'"),
        ({"type": "\ud800"}, "^type: half of a surrogate pair"),
        (
            {"type": "t", "data": "text"},
            r"^data must be bytes, not str; call its encode\(\), and pass is_json=True if it is JSON$",
        ),
        ({"type": "t", "data": {}}, r"^data must be bytes, not dict; NewEvent.json\(\)"),
        ({"type": "t", "data": bytearray()}, r"^data must be bytes, not bytearray; convert it with bytes\(\)"),
        ({"type": "t", "metadata": "text"}, "^metadata must be bytes, not str"),
        ({"type": "t", "id": str(ID)}, "^id must be a uuid.UUID"),
        ({"type": "t", "id": UUID(int=0)}, "^id must be .* not all zeros"),
        ({"type": "t", "id": 0}, "^id must be a uuid.UUID"),
    ],
)
def test_invalid_arguments_are_refused(arguments, text):
    with pytest.raises(InvalidArgument, match=text):
        NewEvent(**arguments)


def test_the_largest_event():
    """Data and metadata, and two bytes for each character of the type: 3.1 of docs/internals/protocol.md."""
    largest = MAX_EVENT_SIZE - 2 * len("type") - 10
    assert len(NewEvent("type", bytes(largest), bytes(10)).data) == largest
    for data, metadata in ((bytes(largest + 1), bytes(10)), (bytes(largest), bytes(11))):
        with pytest.raises(InvalidArgument, match=r"^data: 16,767,217 bytes .* 16,767,216$"):
            NewEvent("type", data, metadata)


def test_link():
    event = NewEvent.link(RecordedEvent(record(number=7)), id=ID)
    assert (event.type, event.data, event.is_json, event.id) == (LINK_TYPE, b"7@people", False, ID)


# Recorded events.


def record(number=3, *, id=ID.bytes_le, **changes):
    fields = {"event_stream_id": "people", "event_number": number, "event_id": id, "event_type": "Created"}
    return schema.EventRecord(**fields | changes)


def test_fields():
    event = RecordedEvent(record(data=b'{"a":1}', metadata=b"m", data_content_type=1))
    assert (event.stream, event.number, event.type, event.data) == ("people", 3, "Created", b'{"a":1}')
    assert (event.metadata, event.id, event.is_json, event.is_system) == (b"m", ID, True, False)
    assert event.json() == {"a": 1}
    assert RecordedEvent(record(event_type="$metadata")).is_system


@pytest.mark.parametrize(("content", "is_json"), [(0, False), (1, True), (2, False)])
def test_only_content_type_1_is_json(content, is_json):
    assert RecordedEvent(record(data_content_type=content)).is_json is is_json


def test_invalid_json_raises_value_error():
    with pytest.raises(ValueError, match="Expecting value"):
        RecordedEvent(record(data=b"x", data_content_type=1)).json()


def test_json_that_is_nested_too_deeply():
    """Any writer can store such data, and readers expect a ValueError."""
    with pytest.raises(ValueError, match="the data of event 3 of stream 'people' is nested too deeply") as caught:
        RecordedEvent(record(data=b"[" * 1_000_000)).json()
    # The thousands of frames of the RecursionError would not help.
    assert caught.value.__suppress_context__


@pytest.mark.parametrize(
    ("created", "epoch", "expected"),
    [
        # The example of docs/internals/protocol.md, 2.4; the ticks are finer than the milliseconds.
        (5248820354427387904, 0, datetime(2020, 1, 1, tzinfo=UTC)),
        (5248820354427387904 + 12345670, 1577836801234, datetime(2020, 1, 1, 0, 0, 1, 234567, tzinfo=UTC)),
        (0, 1577836800000, datetime(2020, 1, 1, tzinfo=UTC)),
        (0, 0, datetime(1970, 1, 1, tzinfo=UTC)),
    ],
)
def test_created(created, epoch, expected):
    assert RecordedEvent(record(created=created, created_epoch=epoch)).created == expected


@given(st.binary(max_size=20), st.integers(-(2**63), 2**63 - 1), st.integers(-(2**63), 2**63 - 1))
def test_odd_ids_and_times_are_protocol_errors(id, created, epoch):
    event = Event(schema.ResolvedEvent(event=record(id=id, created=created, created_epoch=epoch)))
    assert "people/3" in repr(event) or not id
    for name in ("id", "created", "checkpoint", "position", "link", "resolved", "is_json", "is_system"):
        try:
            getattr(event, name)
        except ProtocolError as error:
            assert name in {"id", "created"}, error  # noqa: PT017 - most are fine


def test_equality_compares_stream_number_and_id():
    event = RecordedEvent(record(data=b"1"))
    assert event == RecordedEvent(record(data=b"2"))
    assert hash(event) == hash(RecordedEvent(record(data=b"2")))
    assert event != RecordedEvent(record(number=4))
    assert event != RecordedEvent(record(id=OTHER.bytes_le))
    assert event != RecordedEvent(record(event_stream_id="other"))
    assert event != "event"


def test_repr_shows_no_data():
    assert repr(NewEvent("t", b"secret", id=ID)) == f"<NewEvent t {ID}, 6 bytes>"
    assert repr(RecordedEvent(record(data=b"secret"))) == "<RecordedEvent people/3 Created>"


# Events that came together.


def events_read(count):
    return Events(Event, [schema.ResolvedIndexedEvent(event=record(number)) for number in range(count)])


def test_events_that_came_together_are_a_sequence():
    events = events_read(5)
    assert len(events) == 5
    assert [event.number for event in events] == [0, 1, 2, 3, 4]
    assert (events[0].number, events[-1].number) == (0, 4)
    assert type(events[1:3]) is Events
    assert [event.number for event in events[1:3]] == [1, 2]
    assert events[2] in events
    with pytest.raises(IndexError):
        events[5]
    assert not events_read(0)
    assert repr(events) == "<Events: 5>"


def test_events_equal_any_sequence_of_the_same_events():
    events = events_read(3)
    assert events == events_read(3)
    assert events == list(events)
    assert events == tuple(events)
    assert events != events_read(2)
    assert events != [*events_read(2), RecordedEvent(record(7))]
    assert events != iter(events)
    with pytest.raises(TypeError):
        hash(events)


@pytest.mark.parametrize("value", [ID, datetime(2020, 1, 2, tzinfo=UTC), date(2020, 1, 2), Decimal("1.10")])
def test_a_value_without_a_json_form_is_told_both_remedies(value):
    with pytest.raises(InvalidArgument, match=rf"type {type(value).__name__} .* default= .* NewEvent\.of\(\)"):
        NewEvent.json("Paid", {"a": [value]})
    assert NewEvent.json("Paid", value, default=str).data == f'"{value}"'.encode()


def test_metadata_without_a_json_form_is_not_told_to_use_a_class():
    with pytest.raises(
        InvalidArgument, match=r"^metadata .* convert it first, or use NewEvent\.json\(\) with default=$"
    ):
        NewEvent.json("Paid", {}, {"fee": Decimal(1)})
