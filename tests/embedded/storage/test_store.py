from random import Random

import pytest

from tests.embedded.talk import Clock, new_event, new_events
from trio_extreme.embedded.storage.metadata import NO_METADATA, Metadata
from trio_extreme.embedded.storage.recent_ids import RecentIds
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE
from trio_extreme.embedded.storage.store import Refused, Store, Written
from trio_extreme.embedded.versions import find_version
from trio_extreme.model.values import ANY, NO_STREAM, STREAM_EXISTS
from trio_extreme.wire.schema import OperationResult

DELETED = Refused(OperationResult.StreamDeleted)
HIDES_ALL = 2**63 - 1


def new_store(version="4.1.1"):
    return Store(find_version(version), now=Clock(), random=Random(1))


@pytest.fixture
def store():
    return new_store()


def write(store, stream, events, expected=ANY):
    outcome = store.append(stream, expected, events)
    assert isinstance(outcome, Written), outcome
    return outcome


def numbers(written):
    return written.first, written.last


def set_metadata(store, stream, data, *, is_json=True):
    return write(store, f"$${stream}", [new_event("$metadata", data, is_json=is_json)])


# Appending


def test_a_name_may_be_any_number_of_dollars(store):
    name = "$" * 20_000
    assert store.last_number(name) == -1
    assert numbers(write(store, name, new_events(2))) == (0, 1)
    assert store.last_number(name) == 1


def test_a_stream_with_metadata_alone_exists(store):
    set_metadata(store, "people", b"{}")
    assert numbers(write(store, "people", new_events(1), STREAM_EXISTS)) == (0, 0)


def test_events_are_dated_by_the_calendar():
    clock = Clock()
    store = Store(find_version("4.1.1"), now=clock)
    write(store, "people", new_events(1))
    clock.seconds += 1.5
    write(store, "people", new_events(1))
    first, second = (record.written for record in store.records("people"))
    assert second - first == 1_500_000
    assert first == 1_700_000_000_000_000


# Appending again


def test_a_number_finds_a_repetition_for_ever_and_any_while_it_is_remembered():
    store = new_store()
    store._recent = RecentIds(limit=100)
    events = new_events(1)
    write(store, "people", events)
    write(store, "people", new_events(5))
    assert write(store, "people", events, NO_STREAM) == Written(0, 0, -1)
    assert numbers(write(store, "people", events, ANY)) == (6, 6)


# Soft deletion


def soft_delete(store, stream="people", expected=ANY):
    outcome = store.delete(stream, expected, hard=False)
    assert isinstance(outcome, Written)
    return outcome


def test_the_old_events_of_a_soft_deleted_stream_are_still_a_repetition(store):
    events = new_events(2)
    write(store, "people", events)
    soft_delete(store)
    assert write(store, "people", events, NO_STREAM) == Written(0, 1, -1)
    assert store.is_soft_deleted("people")


def test_new_metadata_brings_a_stream_back_empty(store):
    write(store, "people", new_events(2))
    soft_delete(store)
    written = set_metadata(store, "people", b'{"$maxCount":5}')
    assert [record.event.data for record in written.records] == [b'{"$maxCount":5}', b'{"$maxCount":5,"$tb":2}']
    assert store.metadata("people") == Metadata(max_count=5, truncate_before=2)


def test_metadata_that_is_no_json_brings_a_stream_back_with_all_it_had(store):
    write(store, "people", new_events(2))
    soft_delete(store)
    assert len(set_metadata(store, "people", b"no json").records) == 1
    assert store.metadata("people") == NO_METADATA


def test_metadata_with_half_a_surrogate_pair_does_not_keep_a_stream_from_coming_back(store):
    write(store, "people", new_events(2))
    set_metadata(store, "people", rb'{"mine":"\ud800","$tb":%d}' % HIDES_ALL)
    written = write(store, "people", new_events(1))
    assert [record.event.data for record in written.records] == [b"0", rb'{"mine":"\ud800","$tb":2}']
    assert not store.is_soft_deleted("people")


# Hard deletion


@pytest.mark.parametrize("expected", [ANY, 1])
def test_a_tombstone_is_for_ever(store, expected):
    events = new_events(2)
    write(store, "people", events)
    deleted = store.delete("people", expected, hard=True)
    assert isinstance(deleted, Written)
    (tombstone,) = deleted.records
    assert (tombstone.number, tombstone.type, deleted.position) == (WIDE_TOMBSTONE, "$streamDeleted", store.log.last)
    for name in ("people", "$$people", "$$$$people"):
        assert store.last_number(name) == WIDE_TOMBSTONE
    for version in (ANY, NO_STREAM, STREAM_EXISTS, 1):
        assert store.append("people", version, events) == DELETED
        assert store.append("$$people", version, new_events(1)) == DELETED
    assert store.delete("people", ANY, hard=True) == store.delete("people", ANY, hard=False) == DELETED


# Metadata and settings


def test_metastreams_keep_one_event(store):
    assert store.metadata("$$people") == Metadata(max_count=1)


def test_an_empty_append_to_a_metastream_is_no_metadata(store):
    write(store, "$$people", [])
    write(store, "$settings", [])
    assert store.metadata("people") == NO_METADATA
    assert store.settings() == ({}, {})


def test_an_event_a_server_writes_has_an_id_of_the_given_chance():
    ids = [soft_delete(new_store()).records[0].id for _ in range(2)]
    assert ids[0] == ids[1] != soft_delete(Store(find_version("4.1.1"), random=Random(2))).records[0].id
