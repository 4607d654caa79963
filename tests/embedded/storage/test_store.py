from random import Random

import pytest

from tests.embedded.raw_client import new_event, new_events
from trio_extreme.embedded.storage.metadata import NO_METADATA, Metadata
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE
from trio_extreme.embedded.storage.store import Refused, Store, Written
from trio_extreme.embedded.versions import find_version
from trio_extreme.model.values import ANY, NO_STREAM, STREAM_EXISTS
from trio_extreme.wire.schema import OperationResult

DELETED = Refused(OperationResult.StreamDeleted)
EVENTS = new_events(2)


@pytest.fixture
def store(server):
    """A stream with `EVENTS`."""
    server.write("people", EVENTS)
    return server.store


def test_a_name_may_be_any_number_of_dollars(store):
    name = "$" * 20_000
    assert store.append(name, NO_STREAM, new_events(2)).last == store.last_number(name) == 1


def test_a_stream_with_metadata_alone_exists(server):
    server.set_metadata("people", b"{}")
    assert server.store.append("people", STREAM_EXISTS, new_events(1)).last == 0


def test_events_are_dated_by_the_given_clock(server, store):
    server.clock.seconds += 1.5
    store.append("people", ANY, new_events(1))
    assert [record.written for record in store.records("people")[1:]] == [1_700_000_000_000_000, 1_700_000_001_500_000]


def test_an_append_with_any_is_idempotent_only_while_its_ids_are_recent(store):
    store._recent._limit = 100
    store.append("people", ANY, new_events(5))
    assert store.append("people", NO_STREAM, EVENTS) == Written(0, 1, -1)
    assert store.append("people", ANY, EVENTS).first == 7


def test_repeating_an_append_does_not_recreate_a_soft_deleted_stream(store):
    store.delete("people", ANY, hard=False)
    assert store.append("people", NO_STREAM, EVENTS) == Written(0, 1, -1)
    assert store.is_soft_deleted("people")


@pytest.mark.parametrize(
    ("data", "added", "metadata"),
    [(b'{"$maxCount":5}', [b'{"$maxCount":5,"$tb":2}'], Metadata(5, truncate_before=2)), (b"no json", [], NO_METADATA)],
)
def test_new_metadata_recreates_a_stream_and_hides_old_events_if_it_is_json(store, data, added, metadata):
    store.delete("people", ANY, hard=False)
    written = store.append("$$people", ANY, [new_event("$metadata", data)])
    assert [record.event.data for record in written.records] == [data, *added]
    assert store.metadata("people") == metadata


def test_a_stream_with_a_lone_surrogate_in_its_metadata_can_be_recreated(server, store):
    server.set_metadata("people", rb'{"mine":"\ud800","$tb":%d}' % WIDE_TOMBSTONE)
    written = store.append("people", ANY, new_events(1))
    assert [record.event.data for record in written.records] == [b"0", rb'{"mine":"\ud800","$tb":2}']
    assert not store.is_soft_deleted("people")


@pytest.mark.parametrize("expected", [ANY, 1])
def test_a_tombstone_is_for_ever(store, expected):
    deleted = store.delete("people", expected, hard=True)
    (tombstone,) = deleted.records
    assert (tombstone.number, tombstone.type, deleted.position) == (WIDE_TOMBSTONE, "$streamDeleted", store.log.last)
    for name in ("people", "$$people", "$$$$people"):
        assert store.last_number(name) == WIDE_TOMBSTONE
    for version in (ANY, NO_STREAM, STREAM_EXISTS, 1):
        assert store.append("people", version, EVENTS) == DELETED
        assert store.append("$$people", version, new_events(1)) == DELETED
    assert store.delete("people", ANY, hard=True) == store.delete("people", ANY, hard=False) == DELETED


def test_an_empty_append_to_a_metastream_is_no_metadata(store):
    store.append("$$people", ANY, [])
    store.append("$settings", ANY, [])
    assert store.metadata("people") == NO_METADATA
    assert store.settings() == ({}, {})


def test_the_ids_of_own_events_follow_the_seed():
    stores = [Store(find_version("4.1.1"), random=Random(seed)) for seed in (1, 1, 2)]
    first, same, other = [store.delete("people", ANY, hard=False).records[0].id for store in stores]
    assert first == same != other
