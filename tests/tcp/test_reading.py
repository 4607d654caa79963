"""Requests for events and pages, each result of the answer, and the size of pages."""

import pytest
from hypothesis import given, strategies as st

from tests.conformance.recorded import load
from tests.support.tcp_coding import answer_to, decide, read_answer
from trio_extreme.engine.page_sizes import FIRST_PAGE, MAX_FILTERED, PAGE_BYTES, PageSizer
from trio_extreme.errors import (
    AccessDenied,
    EventNotFound,
    InvalidArgument,
    ProtocolError,
    ServerError,
    StreamDeleted,
    StreamNotFound,
)
from trio_extreme.model.metadata import StreamMetadata
from trio_extreme.model.values import ANY, Position
from trio_extreme.operations.metadata import ReadDefaultAcl, ReadMetadata, SetMetadata
from trio_extreme.operations.reading import LAST, LogReadFailed, ReadAll, ReadEvent, ReadStream
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

RECORD = schema.EventRecord(event_stream_id="s", event_number=7, event_id=b"i" * 16, event_type="t")
READ_EVENT = ReadEvent("s", 7, resolve_links=True, require_master=False)
FORWARD = ReadStream("s", 3, 50, backwards=False, resolve_links=True, require_master=False)
BACKWARD = ReadStream("s", 3, 50, backwards=True, resolve_links=False, require_master=False)
FROM_END = ReadStream("s", LAST, 50, backwards=True, resolve_links=False, require_master=True)
ALL_FORWARD = ReadAll(Position(10, 9), 50, backwards=False, resolve_links=False, require_master=True)
ALL_BACKWARD = ReadAll(Position(10, 9), 50, backwards=True, resolve_links=False, require_master=False)
ALL_FROM_END = ReadAll(Position(-1, -1), 50, backwards=True, resolve_links=True, require_master=False)

Result = schema.ReadEventCompleted.ReadEventResult
StreamResult = schema.ReadStreamEventsCompleted.ReadStreamResult
AllResult = schema.ReadAllEventsCompleted.ReadAllResult

COMPLETED = {
    ReadEvent: schema.ReadEventCompleted,
    ReadStream: schema.ReadStreamEventsCompleted,
    ReadAll: schema.ReadAllEventsCompleted,
}


def answer(operation, **fields):
    return read_answer(operation, COMPLETED[type(operation)](**fields).SerializeToString())


def log_page(operation, commit, prepare, events=1, **fields):
    each = [schema.ResolvedEvent(event=RECORD, commit_position=12, prepare_position=11)] * events
    return answer(operation, events=each, next_commit_position=commit, next_prepare_position=prepare, **fields)


@pytest.mark.parametrize(
    ("at", "following", "may_skip"),
    [((0, 0), (20, 0), True), ((10, 9), (20, 19), True), ((0, None), (20, 19), False), ((10, 9), (20, None), False)],
)
def test_a_server_that_leaves_out_zeros_skips_no_events(at, following, may_skip):
    page = log_page(ALL_FORWARD, *following, commit_position=at[0], prepare_position=at[1])
    assert page.may_skip_events is may_skip


@pytest.mark.parametrize(
    ("operation", "result", "error", "text"),
    [
        # Pitfall 33: the metadata of a stream that has none.
        (READ_EVENT, Result.Success, EventNotFound, "stream 's' has no event 7"),
        (READ_EVENT, Result.NotFound, EventNotFound, "stream 's' has no event 7"),
        (READ_EVENT, Result.NoStream, StreamNotFound, "stream 's' does not exist"),
        (READ_EVENT, Result.StreamDeleted, StreamDeleted, "stream 's' was deleted"),
        (READ_EVENT, Result.AccessDenied, AccessDenied, "may not read stream 's', or the target of a link in it"),
        (READ_EVENT, Result.Error, ServerError, "answered with an error: why"),
        (READ_EVENT, 77, ProtocolError, "result 77"),
        (FROM_END, StreamResult.NoStream, StreamNotFound, "stream 's' does not exist"),
        (FROM_END, StreamResult.StreamDeleted, StreamDeleted, "stream 's' was deleted"),
        (FROM_END, StreamResult.AccessDenied, AccessDenied, r"may not read stream 's' \("),
        (FROM_END, StreamResult.Error, ServerError, "answered with an error: why"),
        (FROM_END, StreamResult.NotModified, ProtocolError, "result 3"),
        (ALL_FORWARD, AllResult.AccessDenied, AccessDenied, "may not read the log"),
        (ALL_FORWARD, AllResult.Error, LogReadFailed, "has failed to read its log at C:10/P:9: why"),
        (ALL_FORWARD, AllResult.NotModified, ProtocolError, "result 1"),
    ],
)
def test_refusals_raise_their_errors(operation, result, error, text):
    with pytest.raises(error, match=text) as caught:
        answer(operation, result=result, error="why")
    assert type(caught.value) is error


def test_a_missing_stream_may_say_where_numbering_continues():
    with pytest.raises(StreamNotFound) as caught:
        answer(FORWARD, result=StreamResult.NoStream, last_event_number=7)
    assert caught.value.last_number == 7
    with pytest.raises(StreamNotFound) as caught:
        answer(READ_EVENT, result=Result.NoStream)
    assert caught.value.last_number is None
    # How 3.9 answers if `$tb` is 2**63 - 1. It cannot read the next page.
    with pytest.raises(StreamNotFound) as caught:
        answer(FORWARD, next_event_number=2**63 - 1, last_event_number=2)
    assert caught.value.last_number == 2


@pytest.mark.parametrize(
    ("page", "good", "bad"),
    [(FORWARD, [4], [3, 2, -1]), (BACKWARD, [2, 0], [3, 4, -1]), (FROM_END, [5, 0], [-1])],
)
def test_a_page_of_a_stream_without_progress_is_refused(page, good, bad):
    """It could keep a reader busy for ever."""
    for following in good:
        assert answer(page, next_event_number=following).next == following
    for following in bad:
        with pytest.raises(ProtocolError, match=f"continues at {following}, so the read makes no progress"):
            answer(page, next_event_number=following)
        assert answer(page, next_event_number=following, is_end_of_stream=True).is_end


@pytest.mark.parametrize(
    ("page", "good", "bad"),
    [
        (ALL_FORWARD, [(10, 10), (11, 0)], [(10, 9), (9, 20)]),
        (ALL_BACKWARD, [(10, 8)], [(10, 9), (11, 0)]),
        (ALL_FROM_END, [(10, 8)], []),
    ],
)
def test_a_page_of_the_log_without_progress_is_refused(page, good, bad):
    """Compared with the position that was asked for, not with the one in the answer, which may move along."""
    for following in good:
        assert log_page(page, *following, commit_position=0, prepare_position=0).next == Position(*following)
    for following in bad:
        with pytest.raises(ProtocolError, match="no progress"):
            log_page(page, *following, commit_position=0, prepare_position=0)


@pytest.mark.parametrize(("page", "event"), [(FORWARD, b"\x0a\x00"), (ALL_FORWARD, b"\x1a\x00")])
def test_a_page_with_more_events_than_requested_is_refused(page, event):
    """An event can have only two bytes, so one frame could fill the memory."""
    kind = COMPLETED[type(page)]
    fields = {"next_event_number": 9} if page is FORWARD else {"next_commit_position": 20, "next_prepare_position": 20}
    done = kind(**fields).SerializeToString()
    assert len(read_answer(page, event * 50 + done).events) == 50
    with pytest.raises(ProtocolError, match="a page of 51 events, but 50 were requested"):
        read_answer(page, event * 51 + done)


def test_the_reply_of_the_other_direction_is_refused():
    with pytest.raises(ProtocolError):
        decide(FORWARD, Command.READ_STREAM_EVENTS_BACKWARD_COMPLETED, b"")


# --- the size of pages


@pytest.mark.parametrize(
    ("event_size", "counts"),
    [
        (100, [FIRST_PAGE, 64, 512, 4096, 4096]),
        (10_000, [FIRST_PAGE, 64, 104, 104, 104]),
        (PAGE_BYTES, [FIRST_PAGE, 1, 1, 1, 1]),
    ],
)
def test_pages_grow_until_they_have_a_mebibyte(event_size, counts):
    sizer, seen = PageSizer(4096), []
    for _ in counts:
        seen.append(sizer.count)
        sizer.learn(sizer.count, sizer.count * event_size)
    assert seen == counts


def test_large_events_are_forgotten_after_a_while():
    sizer = PageSizer(500)
    sizer.learn(8, 8 * PAGE_BYTES)
    for _ in range(30):
        sizer.learn(sizer.count, sizer.count * 100)
    assert sizer.count == 500


@given(st.lists(st.tuples(st.integers(0, 500), st.integers(1, 5 * PAGE_BYTES))), st.integers(1, 4096))
def test_a_page_has_at_least_one_event_and_at_most_the_limit(pages, limit):
    sizer = PageSizer(limit)
    for events, mean in pages:
        sizer.learn(events, events * mean)
        assert 1 <= sizer.count <= limit
        sizer.shrink(sizer.count)
        assert 1 <= sizer.count <= limit


def test_a_search_examines_more_events_if_few_match():
    sizer = PageSizer(500)
    for _ in range(4):
        found = sizer.count // 100
        sizer.learn(found, 20 + 1000 * found, unsent=sizer.count - found)
    assert sizer.count == 500


def test_a_search_stays_small_enough_in_case_all_events_match():
    sizer = PageSizer(500)
    for _ in range(4):
        sizer.learn(1, 100_000, unsent=99)
    assert sizer.count == MAX_FILTERED * PAGE_BYTES // 100_000
    assert MAX_FILTERED * PAGE_BYTES < 10 * 1024 * 1024
    for _ in range(10):
        sizer.learn(10, 1_000_000, unsent=0)
    assert sizer.count == PAGE_BYTES // 100_000


@pytest.mark.parametrize(("version", "may_skip"), [("20.10", True), ("22.10", False), ("23.10", False)])
def test_recorded_pages_tell_20_10_from_later_servers(version, may_skip):
    """The first page starts at position 0, which later servers leave out."""
    replies = [a for a in load(version, "all_after_a_start").answers if a.code == answer_to(ALL_FORWARD)]
    first = ReadAll(Position(0, 0), 100, backwards=False, resolve_links=False, require_master=False)
    assert read_answer(first, replies[0].payload).may_skip_events is may_skip


# --- metadata


READ = ReadMetadata("s", require_master=True)
READ_ACL = ReadDefaultAcl(require_master=False)


def read(data=b"", result=Result.Success, *, number=0, content=1, type="$metadata"):
    event = schema.EventRecord(event_type=type, data=data, event_number=number, data_content_type=content)
    inner = schema.ResolvedIndexedEvent(event=event) if type else None
    return schema.ReadEventCompleted(result=result, event=inner, error="why").SerializeToString()


@pytest.mark.parametrize(
    ("operation", "result", "error", "text"),
    [
        (READ, Result.StreamDeleted, StreamDeleted, "stream 's' was deleted"),
        (READ, Result.AccessDenied, AccessDenied, r"may not read the metadata of stream 's' \(the right \$mr\)"),
        (READ, Result.Error, ServerError, "answered with an error: why"),
        (READ, 77, ProtocolError, "result 77"),
        (READ_ACL, Result.AccessDenied, AccessDenied, r"may not read stream '\$settings' \(the right \$r; by default"),
    ],
)
def test_a_refused_read_of_metadata_raises(operation, result, error, text):
    with pytest.raises(error, match=text):
        read_answer(operation, read(result=result, type=""))


def test_oversized_or_unparsed_metadata_is_refused():
    with pytest.raises(
        InvalidArgument, match=r"^custom: the document has 20,000,008 bytes of JSON; the servers' limit"
    ):
        SetMetadata("s", StreamMetadata(custom={"a": "x" * 20_000_000}), ANY, require_master=True)
    with pytest.raises(InvalidArgument, match=r"StreamMetadata\(\)"):
        SetMetadata("s", StreamMetadata.parse(b"no"), ANY, require_master=True)
