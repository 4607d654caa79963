import pytest
from hypothesis import given, strategies as st

from tests.embedded.talk import Clock, link, new_event, new_events
from trio_extreme.embedded.storage.reading import (
    EventResult,
    StreamResult,
    link_target,
    read_backward,
    read_event,
    read_forward,
    resolve,
)
from trio_extreme.embedded.storage.records import Record, Resolved
from trio_extreme.embedded.storage.store import Store
from trio_extreme.embedded.versions import find_version
from trio_extreme.model.values import ANY


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def store(clock):
    """A stream of ten events."""
    store = Store(find_version("4.1.1"), now=clock)
    store.append("people", ANY, new_events(10))
    return store


def set_metadata(store, data):
    store.append("$$people", ANY, [new_event("$metadata", data)])


def told(page):
    assert page.result is StreamResult.Success
    return [record.number for record in page.records], page.next, page.last, page.is_end


def single(store, number):
    found = read_event(store, "people", number)
    return found.number if isinstance(found, Record) else found


@pytest.mark.parametrize(
    "metadata", [b'{"$maxCount":3}', b'{"$tb":7}', b'{"$maxCount":5,"$tb":7}', b'{"$maxCount":3,"$tb":2}']
)
def test_what_is_truncated(store, metadata):
    set_metadata(store, metadata)
    assert told(read_forward(store, "people", 0, 5)) == ([], 7, 9, False)
    assert told(read_forward(store, "people", 0, 9)) == ([7, 8], 9, 9, False)
    assert told(read_forward(store, "people", 0, 50)) == ([7, 8, 9], 10, 9, True)
    assert told(read_backward(store, "people", -1, 50)) == ([9, 8, 7], -1, 9, True)
    assert told(read_backward(store, "people", -1, 2)) == ([9, 8], 7, 9, False)
    assert told(read_backward(store, "people", 5, 5)) == ([], -1, 9, True)
    assert [single(store, number) for number in (6, 7, -1)] == [EventResult.NotFound, 7, 9]


def test_a_bound_beyond_the_end_hides_what_is_there_but_not_what_comes(store):
    set_metadata(store, b'{"$tb":20}')
    assert told(read_forward(store, "people", 0, 5)) == ([], 20, 9, False)
    assert told(read_forward(store, "people", 0, 50)) == ([], 10, 9, True)
    assert told(read_backward(store, "people", -1, 5)) == ([], -1, 9, True)


def test_what_has_expired(store, clock):
    set_metadata(store, b'{"$maxAge":60}')
    clock.seconds += 60
    assert told(read_forward(store, "people", 0, 3)) == ([0, 1, 2], 3, 9, False)
    clock.seconds += 1
    store.append("people", ANY, new_events(2))
    assert told(read_forward(store, "people", 0, 3)) == ([], 3, 11, False)
    assert told(read_forward(store, "people", 8, 3)) == ([10], 11, 11, False)
    assert told(read_forward(store, "people", 0, 50)) == ([10, 11], 12, 11, True)
    assert told(read_backward(store, "people", -1, 2)) == ([11, 10], 9, 11, False)
    # A page that reaches expired events is the last.
    assert told(read_backward(store, "people", -1, 5)) == ([11, 10], -1, 11, True)
    assert told(read_backward(store, "people", 5, 3)) == ([], -1, 11, True)
    assert [single(store, number) for number in (9, 10)] == [EventResult.NotFound, 10]


def written(store, event):
    store.append("links", ANY, [event])
    return store.records("links")[-1]


@pytest.mark.parametrize(("target", "number"), [("3@people", 3), ("-1@people", 9), ("\t+03 @people", 3)])
def test_a_link_leads_to_its_target(store, target, number):
    record = written(store, link(target))
    assert resolve(store, record) == Resolved(record, is_followed=True, target=store.records("people")[number])


def test_a_name_may_hold_what_separates(store):
    store.append("a@b", ANY, new_events(1))
    record = written(store, link("0@a@b"))
    assert link_target(record) == ("a@b", 0)
    assert resolve(store, record).target is store.records("a@b")[0]


@pytest.mark.parametrize(
    "target",
    ["10@people", "0@none", "9223372036854775807@people", "rubbish", "", "x@people", "-2@people", "1_0@people"],
)
def test_a_dead_link_leads_nowhere(store, target):
    record = written(store, link(target))
    assert resolve(store, record) == Resolved(record, is_followed=True)


def test_a_link_that_is_no_text_is_dead(store):
    record = written(store, new_event("$>", b"0@\xff", is_json=False))
    assert resolve(store, record) == Resolved(record, is_followed=True)


@given(
    count=st.integers(0, 12),
    bound=st.integers(0, 14),
    size=st.integers(1, 6),
)
def test_pages_one_after_another_give_what_is_visible_once(count, bound, size):
    store = Store(find_version("4.1.1"))
    store.append("people", ANY, new_events(count + 1))
    set_metadata(store, b'{"$tb":%d}' % bound)
    visible = list(range(bound, count + 1))
    assert walk(store, 0, size) == visible
    assert walk_back(store, size) == visible[::-1]


def walk(store, start, size):
    found = []
    while True:
        page = read_forward(store, "people", start, size)
        found += [record.number for record in page.records]
        assert page.is_end or page.next > start
        if page.is_end:
            return found
        start = page.next


def walk_back(store, size):
    found = []
    start = -1
    while True:
        page = read_backward(store, "people", start, size)
        found += [record.number for record in page.records]
        if page.is_end:
            assert page.next == -1
            return found
        start = page.next
