import pytest
from hypothesis import given, strategies as st

from tests.embedded.raw_client import Server, new_event, new_events
from trio_extreme.embedded.storage.reading import EventResult, read_backward, read_event, read_forward, resolve
from trio_extreme.embedded.storage.records import LogPosition, Record
from trio_extreme.model.values import ANY


@pytest.fixture
def store(server):
    server.write("people", new_events(10))
    return server.store


def summary(page):
    assert page.result == 0
    return [record.number for record in page.records], page.next, page.last, page.is_end


def single(store, number):
    found = read_event(store, "people", number)
    return found.number if isinstance(found, Record) else found


@pytest.mark.parametrize(
    "metadata", [b'{"$maxCount":3}', b'{"$tb":7}', b'{"$maxCount":5,"$tb":7}', b'{"$maxCount":3,"$tb":2}']
)
def test_reads_skip_truncated_events(server, store, metadata):
    server.set_metadata("people", metadata)
    assert summary(read_forward(store, "people", 0, 5)) == ([], 7, 9, False)
    assert summary(read_forward(store, "people", 0, 9)) == ([7, 8], 9, 9, False)
    assert summary(read_forward(store, "people", 0, 50)) == ([7, 8, 9], 10, 9, True)
    assert summary(read_backward(store, "people", -1, 50)) == ([9, 8, 7], -1, 9, True)
    assert summary(read_backward(store, "people", -1, 2)) == ([9, 8], 7, 9, False)
    assert summary(read_backward(store, "people", 5, 5)) == ([], -1, 9, True)
    assert [single(store, number) for number in (6, 7, -1)] == [EventResult.NotFound, 7, 9]


def test_truncation_beyond_the_end_gives_empty_pages(server, store):
    server.set_metadata("people", b'{"$tb":20}')
    assert summary(read_forward(store, "people", 0, 5)) == ([], 20, 9, False)
    assert summary(read_forward(store, "people", 0, 50)) == ([], 10, 9, True)
    assert summary(read_backward(store, "people", -1, 5)) == ([], -1, 9, True)


def test_reads_skip_expired_events(server, store):
    server.set_metadata("people", b'{"$maxAge":60}')
    server.clock.seconds += 60
    assert summary(read_forward(store, "people", 0, 3)) == ([0, 1, 2], 3, 9, False)
    server.clock.seconds += 1
    store.append("people", ANY, new_events(2))
    assert summary(read_forward(store, "people", 0, 3)) == ([], 3, 11, False)
    assert summary(read_forward(store, "people", 8, 3)) == ([10], 11, 11, False)
    assert summary(read_forward(store, "people", 0, 50)) == ([10, 11], 12, 11, True)
    assert summary(read_backward(store, "people", -1, 2)) == ([11, 10], 9, 11, False)
    # A page that reaches expired events is the last.
    assert summary(read_backward(store, "people", -1, 5)) == ([11, 10], -1, 11, True)
    assert summary(read_backward(store, "people", 5, 3)) == ([], -1, 11, True)
    assert [single(store, number) for number in (9, 10)] == [EventResult.NotFound, 10]


def target_of(store, data):
    (record,) = store.append("links", ANY, [new_event("$>", data, is_json=False)]).records
    resolved = resolve(store, record)
    assert (resolved.record, resolved.is_followed) == (record, True)
    return resolved.target


@pytest.mark.parametrize(("data", "number"), [(b"3@a@b", 3), (b"-1@a@b", 9), (b"\t+03 @a@b", 3)])
def test_a_link_leads_to_its_target_even_with_an_at_in_the_name(store, data, number):
    records = store.append("a@b", ANY, new_events(10)).records
    assert target_of(store, data) == records[number]


def test_a_missing_target_or_invalid_data_makes_a_dead_link(store):
    numbers = [b"10", b"9223372036854775807", b"x", b"-2", b"1_0"]
    for data in (b"0@none", b"rubbish", b"", b"0@\xff", *(number + b"@people" for number in numbers)):
        assert target_of(store, data) is None


@given(count=st.integers(1, 13), bound=st.integers(0, 14), size=st.integers(1, 6))
def test_paging_returns_each_visible_event_once(count, bound, size):
    server = Server()
    server.write("people", new_events(count))
    server.set_metadata("people", b'{"$tb":%d}' % bound)
    for read, start, step in ((read_forward, 0, 1), (read_backward, -1, -1)):
        pages = [read(server.store, "people", start, size)]
        while not pages[-1].is_end:
            pages.append(read(server.store, "people", pages[-1].next, size))
            assert pages[-1].is_end or pages[-1].next != pages[-2].next
        assert [record.number for page in pages for record in page.records] == list(range(bound, count))[::step]
    assert pages[-1].next == -1


def test_a_prepare_position_inside_an_event_excludes_it(store):
    first, second = store.records("people")[:2]
    assert store.log.forward(LogPosition(first.commit, first.position), 1).records == [first]
    assert store.log.forward(LogPosition(first.commit, first.position + 1), 1).records == [second]
    assert store.log.backward(LogPosition(second.end, second.end - 1), 10).records == [first]


def test_pages_of_the_log_skip_records_that_are_no_events(store):
    empty = store.append("people", ANY, [])
    store.append("people", ANY, new_events(1))
    log, records = store.log, store.records("people")
    assert log.forward(LogPosition(0, 0), 20).records == records
    assert log.forward(LogPosition(empty.position, 0), 20).records == records[-1:]
    assert log.backward(LogPosition(log.end, log.end), 20).records == records[::-1]
