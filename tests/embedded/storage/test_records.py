from hypothesis import given, settings, strategies as st

from tests.embedded.raw_client import new_event
from trio_extreme.embedded.storage.records import encode_varint, make_event, make_record, make_records, record_size
from trio_extreme.wire import schema


def test_times_are_ticks_and_milliseconds():
    record = make_record(168, 100, make_event("people", 3, new_event(), 1_577_836_800_000_123))
    assert record.event.created == 5248820354427387904 - 2**62 + 1230
    assert record.event.created_epoch == 1_577_836_800_000
    assert record.written == 1_577_836_800_000_123


def test_one_flag_says_json_for_data_and_metadata():
    for content, stored in ((1, 1), (0, 0), (2, 0)):
        new = new_event()
        new.data_content_type, new.metadata_content_type = content, 1
        event = make_event("people", 0, new, 0)
        assert (event.data_content_type, event.metadata_content_type) == (stored, stored)


events = st.builds(
    schema.NewEvent,
    event_id=st.binary(min_size=16, max_size=16),
    event_type=st.text(max_size=200),
    data_content_type=st.integers(0, 2),
    data=st.binary(max_size=300) | st.integers(0, 70_000).map(bytes),
    metadata=st.binary(max_size=300),
)


@settings(max_examples=settings.default.max_examples // 4)
@given(st.text(max_size=40), st.integers(0, 2**63 - 10), st.lists(events, max_size=5), st.integers(0, 2**52))
def test_the_fast_encoder_of_records_matches_protobuf(stream, first, news, created):
    position, expected = 500, []
    for number, new in enumerate(news, first):
        size = record_size(stream, new.event_type, len(new.data) + len(new.metadata), 8)
        expected.append(make_record(position, size, make_event(stream, number, new, created)))
        position += size
    assert make_records(stream, first, news, created=created, position=500, number_size=8) == expected


@given(st.integers(0, 2**63 - 1))
def test_numbers_are_written_as_protobuf_writes_them(value):
    message = schema.SubscriptionConfirmation(last_commit_position=value)
    assert b"\x08" + encode_varint(value) == message.SerializePartialToString()
