"""Appends, deletes and metadata, with both clients."""

import json
from datetime import timedelta
from functools import partial
from itertools import product
from uuid import uuid4

import kurrentdbclient
import pytest
from kurrentdbclient import StreamState, exceptions

from tests.clients.porting.guide import find_row
from tests.clients.porting.outcomes import failure, labels, our_version, outcome
from tests.clients.porting.store import STATES
from trio_extreme import (
    ANY,
    STREAM_EXISTS,
    Acl,
    InvalidArgument,
    NewAppend,
    NewEvent,
    StreamMetadata,
    WrongExpectedVersion,
)

pytestmark = pytest.mark.slow

EXPECTATIONS = (StreamState.ANY, StreamState.NO_STREAM, 2, 7)
since_26_1 = pytest.mark.parametrize("version", ["26.1"])


def their_event(type="E", **options):
    return kurrentdbclient.NewEvent(type, b'{"n": 1}', b'{"m": "2"}', **options)


def our_event(type="E", **options):
    return NewEvent(type, b'{"n": 1}', b'{"m": "2"}', is_json=True, **options)


def their_append(official, stream, events, expected=StreamState.ANY):
    return official.append_to_stream(stream, events=events, current_version=expected)


# --- appends


def test_appends(store, official, conn):
    for state, expected in product(STATES, [*EXPECTATIONS, StreamState.EXISTS]):
        theirs = partial(official.append_to_stream, events=[their_event(), their_event()], current_version=expected)
        ours = partial(conn.append, events=[our_event(), our_event()], expected=our_version(expected))
        assert store.effect(ours, state) == store.effect(theirs, state), (state, expected)


def test_the_other_methods_for_appends_and_the_default_of_expected(store, official, conn):
    ours = store.effect(partial(conn.append, events=our_event()), "plain")
    one = partial(official.append_event, event=their_event(), current_version=StreamState.ANY)
    many = partial(official.append_events, events=[their_event()], current_version=StreamState.ANY)
    assert ours == store.effect(one, "plain") == store.effect(many, "plain")


def test_content_type(store, official, conn):
    row = find_row("NewEvent")
    row.check(
        theirs=store.effect(lambda stream: their_append(official, stream, kurrentdbclient.NewEvent("E", b"{}"))),
        ours=store.effect(lambda stream: conn.append(stream, NewEvent("E", b"{}"))),
        remedied=store.effect(lambda stream: conn.append(stream, NewEvent("E", b"{}", **row.arguments()))),
    )


def test_the_result_of_an_append(official, conn):
    row = find_row("append_to_stream")
    # A duplicate returns the position of the original, so both results are about the same event.
    event = their_event()
    theirs = their_append(official, "order-1", event, StreamState.NO_STREAM)
    ours = conn.append("order-1", our_event(id=event.id), expected=our_version(StreamState.NO_STREAM))
    row.check(theirs=theirs, ours=ours, remedied=row.remedy(result=ours))


def test_equality_of_events(official, conn):
    row = find_row("==")
    ids = [uuid4(), uuid4()]
    their_append(official, "order-1", their_event(id=ids[0]))
    (their_stored,) = official.get_stream("order-1")
    (our_stored,) = conn.read_stream("order-1")
    row.check(
        theirs=[their_event(id=event_id) == their_stored for event_id in ids],
        ours=[our_event(id=event_id) == our_stored for event_id in ids],
        remedied=[row.remedy(new=our_event(id=event_id), event=our_stored) for event_id in ids],
    )


@pytest.mark.parametrize("state", ["missing", "deleted"])
def test_an_append_at_the_current_version(store, official, conn, state):
    row = find_row("get_current_version")

    def theirs(stream):
        their_append(official, stream, their_event(), official.get_current_version(stream))

    def ours(stream):
        conn.append(stream, our_event(), expected=conn.last_number(stream))

    def remedied(stream):
        conn.append(stream, our_event(), expected=row.remedy(number=conn.last_number(stream)))

    row.check(
        theirs=store.effect(theirs, state), ours=store.effect(ours, state), remedied=store.effect(remedied, state)
    )
    for number in (None, 0, 2):
        assert row.remedy(number=number) == our_version(StreamState.NO_STREAM if number is None else number)


# --- atomic appends


def test_appends_to_several_streams(store, official, conn):
    def theirs(expected, stream):
        first = kurrentdbclient.NewEvents(store.new_name(), [their_event()], StreamState.ANY)
        official.multi_append_to_stream([first, kurrentdbclient.NewEvents(stream, [their_event()], expected)])

    def ours(expected, stream):
        first = NewAppend(store.new_name(), our_event())
        conn.append_atomically([first, NewAppend(stream, our_event(), our_version(expected))])

    for case in product(["missing", "plain", "tombstoned"], EXPECTATIONS):
        state, expected = case
        assert store.effect(partial(ours, expected), state) == store.effect(partial(theirs, expected), state), case


def test_checks_of_other_streams(store, official, conn):
    def theirs(checked, expected, stream):
        record = kurrentdbclient.NewRecord(stream, "E", b"{}")
        official.append_records(record, kurrentdbclient.StreamStateCheck(checked, expected))

    def ours(checked, expected, stream):
        conn.append_atomically([NewAppend(stream, NewEvent.json("E", {}))], checks={checked: our_version(expected)})

    for state, expected in product(["missing", "plain"], [StreamState.NO_STREAM, StreamState.EXISTS, 2, 7]):
        check = (store.new_stream(state), expected)
        assert store.effect(partial(ours, *check)) == store.effect(partial(theirs, *check)), (state, expected)


@since_26_1
def test_only_kurrentdbclient_interleaves_streams_and_checks_a_written_stream(official, conn):
    records = [kurrentdbclient.NewRecord(stream, "E", b"{}") for stream in "aba"]
    official.append_records(records, kurrentdbclient.StreamStateCheck("a", StreamState.NO_STREAM))
    appends = [NewAppend("c", [our_event(), our_event()]), NewAppend("d", our_event())]
    with pytest.raises(InvalidArgument):
        conn.append_atomically(appends, checks={"c": our_version(StreamState.NO_STREAM)})
    conn.append_atomically(appends)
    assert [stream for stream, _, _ in labels(official.read_all())] == [*"aba", *"ccd"]


# --- deletes


@pytest.mark.parametrize(("method", "hard"), [("delete_stream", False), ("tombstone_stream", True)])
def test_deletes(store, official, conn, method, hard):
    for state, expected in product(STATES, EXPECTATIONS):
        theirs = store.effect(partial(getattr(official, method), current_version=expected), state)
        ours = store.effect(partial(conn.delete_stream, expected=our_version(expected), hard=hard), state)
        if state == "missing" and isinstance(expected, int):
            assert isinstance(theirs[0].error, exceptions.NotFoundError)
            assert isinstance(ours[0].error, WrongExpectedVersion)
        elif state != "missing" or hard:
            assert ours == theirs, (state, expected)


@pytest.mark.parametrize("expected", [StreamState.ANY, StreamState.NO_STREAM])
def test_deleting_a_missing_stream(store, official, conn, expected):
    row = find_row("delete_stream")
    row.check(
        theirs=bool(failure(official.delete_stream, "missing", current_version=expected)),
        ours=bool(failure(conn.delete_stream, "missing", expected=our_version(expected))),
        remedied=row.remedy(conn=conn, stream="missing"),
    )
    assert not row.remedy(conn=conn, stream=store.new_stream("plain"))
    assert row.remedy(conn=conn, stream=store.new_stream("deleted"))


def test_a_delete_requires_expected_and_rejects_stream_exists(store, official, conn):
    official.delete_stream(store.new_stream("plain"), current_version=StreamState.EXISTS)
    stream = store.new_stream("plain")
    with pytest.raises(InvalidArgument):
        conn.delete_stream(stream, expected=STREAM_EXISTS)
    with pytest.raises(TypeError, match="expected"):
        conn.delete_stream(stream)
    conn.delete_stream(stream, expected=ANY)


# --- metadata

DOCUMENT = {"$maxAge": 900, "$maxCount": 5, "$acl": {"$r": "shop"}, "owner": "ana"}
METADATA = StreamMetadata(max_age=timedelta(seconds=900), max_count=5, acl=Acl(read="shop"), custom={"owner": "ana"})


def test_writing_metadata(store, official, conn):
    for state, expected in product(STATES, [StreamState.ANY, StreamState.NO_STREAM, 0]):
        theirs = partial(official.set_stream_metadata, metadata=DOCUMENT, current_version=expected)
        metadata = METADATA.replace(truncate_before=None) if state in ("truncated", "recreated") else METADATA
        ours = partial(conn.set_metadata, metadata=metadata, expected=our_version(expected))
        assert store.effect(ours, state) == store.effect(theirs, state), (state, expected)
    with pytest.raises(InvalidArgument, match="StreamMetadata"):
        conn.set_metadata("order-1", DOCUMENT)


def test_omitting_the_acl_and_the_truncation(store, official, conn):
    def effect(write, metadata):
        stream = store.new_stream("plain")
        official.set_stream_metadata(stream, metadata={"$tb": 2, "$acl": {"$r": "shop"}})
        write(stream, metadata=metadata)
        return store.contents(stream)

    row, metadata = find_row("set_stream_metadata"), StreamMetadata(max_count=5)
    row.check(
        theirs=effect(official.set_stream_metadata, {"$maxCount": 5}),
        ours=effect(conn.set_metadata, metadata),
        remedied=effect(conn.set_metadata, row.remedy(metadata=metadata)),
    )


def test_reading_metadata(store, official, conn):
    def theirs(stream):
        document, version = official.get_stream_metadata(stream)
        return document, our_version(version)

    def ours(stream):
        metadata = conn.get_metadata(stream)
        return json.loads(metadata.to_json()), metadata.version

    official.set_stream_metadata("order-1", metadata=DOCUMENT)
    for stream in ["order-1", *map(store.new_stream, STATES)]:
        assert outcome(ours, stream) == outcome(theirs, stream), stream


def test_reading_invalid_metadata(official, conn):
    row = find_row("get_stream_metadata")
    for owner in ("ana", "ben"):
        official.set_stream_metadata("order-1", metadata={"$maxCount": "five", "owner": owner})
    document, _ = official.get_stream_metadata("order-1")
    row.check(
        theirs=document["owner"],
        ours=conn.get_metadata("order-1").custom.get("owner"),
        remedied=row.remedy(conn=conn, stream="order-1")["owner"],
    )
