"""The search for the events of an unanswered append: found, missing or uncertain."""

from typing import NamedTuple

import pytest
from hypothesis import given, strategies as st

from tests.support.tcp_coding import payload_of, read_answer
from trio_extreme.engine.append_lookup import MAX_BYTES, MAX_EVENTS, OLD_EVENTS, AppendLookup
from trio_extreme.errors import ProtocolError, StreamNotFound
from trio_extreme.wire import schema

Result = schema.ReadStreamEventsCompleted.ReadStreamResult

NOW = 1_600_000_000.0
"""When the call began, in seconds since 1970."""

OLD = NOW - 301
ABSENT, UNSURE = "absent", "unsure"


def an_id(number):
    return number.to_bytes(16, "big")


A, B, C, D = map(an_id, range(10_001, 10_005))


class Stored(NamedTuple):
    id: bytes
    created: float = NOW

    def record(self, number, size):
        # .NET's ticks since the year 1, in UTC.
        ticks = int((self.created + 62_135_596_800) * 10_000_000) | 1 << 62
        return schema.EventRecord(
            event_stream_id="s",
            event_number=number,
            event_id=self.id,
            event_type="happened",
            data=bytes(size),
            created=ticks if self.created else 0,
        )


class Server:
    """A stream in which some events may be gone. It records the requests."""

    def __init__(self, events, *, gone=(), size=0):
        self.events = [event if isinstance(event, Stored) else Stored(event) for event in events]
        self.gone = set(gone)
        self.asked = []
        #: Below it nothing is left.
        self.bound = next((number for number in range(len(events)) if number not in self.gone), len(events))
        self._size = size

    def answer(self, lookup, count=4096):
        """The next page, over the wire (docs/internals/protocol.md, 3.5)."""
        operation = lookup.operation(count)
        request = schema.ReadStreamEvents.FromString(payload_of(operation))
        self.asked.append(request)
        last = len(self.events) - 1
        start = last if request.from_event_number == -1 else request.from_event_number
        numbers = range(start, max(start - request.max_count, -1), -1)
        is_end = numbers[-1] <= self.bound if numbers else True
        done = schema.ReadStreamEventsCompleted(
            events=[
                schema.ResolvedIndexedEvent(event=self.events[number].record(number, self._size))
                for number in numbers
                if number not in self.gone
            ],
            result=Result.Success,
            next_event_number=-1 if is_end else numbers[-1] - 1,
            last_event_number=last,
            is_end_of_stream=is_end,
        )
        return read_answer(operation, done.SerializeToString())

    def search(self, lookup, count=4096):
        while not lookup.done:
            lookup.take(self.answer(lookup, count))


def others(count, created=NOW):
    """Events of somebody else."""
    return [Stored(an_id(number), created) for number in range(count)]


def search(server, *ids, count=4096):
    """Return the verdict on one append."""
    lookup = AppendLookup("s", [ids], NOW)
    server.search(lookup, count)
    return verdict(lookup, ids)


def verdict(lookup, ids, floor=0):
    return lookup.numbers_of(ids) or (ABSENT if lookup.is_absent(ids, floor) else UNSURE)


STREAMS = {
    "found, though old": ([*others(2), Stored(A, NOW - 10_000)], (), [A], (2, 2)),
    "found, though from the future": ([*others(2), Stored(A, NOW + 10_000)], (), [A], (2, 2)),
    "found twice": ([A, *others(3), A, *others(1)], (), [A], (4, 4)),
    "found above a truncation": ([*others(5), A, *others(5)], range(4), [A], (5, 5)),
    "found with a repeated id": ([*others(2), A, B, A, *others(1)], (), [A, B, A], (2, 4)),
    "repeated id, not in a row": ([*others(2), A, B, A, *others(1)], (), [A, A], UNSURE),
    "repeated id, found once": ([*others(3), A], (), [A, A], UNSURE),
    "the second is missing": ([*others(3), A], (), [A, B], UNSURE),
    "the first is missing": ([*others(3), B], (), [A, B], UNSURE),
    "one between is missing": ([*others(3), A, C], (), [A, B, C], UNSURE),
    "another order": ([*others(3), B, A], (), [A, B], UNSURE),
    "another between": ([*others(3), A, D, B], (), [A, B], UNSURE),
    "truncated below an old event": ([*others(50, OLD), *others(5)], range(49), [A], ABSENT),
    "truncated below an event without a time": ([*others(5), Stored(D, 0)], range(5), [A], UNSURE),
}


@pytest.mark.parametrize("count", [1, 2, 3, 100])
@pytest.mark.parametrize(("events", "gone", "ids", "expected"), STREAMS.values(), ids=STREAMS.keys())
def test_verdict_with_any_page_size(events, gone, ids, expected, count):
    assert search(Server(events, gone=gone), *ids, count=count) == expected


@pytest.mark.parametrize(
    ("events", "options", "count", "expected", "pages"),
    [
        pytest.param([*others(10), A, *others(1)], {}, 2, (10, 10), 1, id="all found"),
        pytest.param([*others(5), A, *others(5)], {"gone": [8]}, 2, UNSURE, 2, id="a gap"),
        pytest.param([*others(50, OLD), *others(2)], {"size": 1024 * 1024}, 2, ABSENT, 3, id="large old events"),
        pytest.param(others(30), {"size": MAX_BYTES // 16}, 4, UNSURE, 4, id="the limit of bytes"),
        pytest.param(others(MAX_EVENTS), {}, MAX_EVENTS, ABSENT, 1, id="just within the limit of events"),
    ],
)
def test_search_stops_as_early_as_it_can(events, options, count, expected, pages):
    server = Server(events, **options)
    assert (search(server, A, count=count), len(server.asked)) == (expected, pages)


# --- absent events


@pytest.mark.parametrize("count", [20, 100, 4096])
def test_many_old_events_prove_absence(count):
    server = Server([*others(4000, OLD), *others(5)])
    assert search(server, A, count=count) == ABSENT
    # No further than that.
    assert sum(request.max_count for request in server.asked) < OLD_EVENTS + 5 + count
    assert search(Server([*others(MAX_EVENTS), *others(OLD_EVENTS - 1, OLD)]), A, count=count) == UNSURE


@pytest.mark.parametrize("count", [1, 8, 100])
@pytest.mark.parametrize("long", [1, 8, OLD_EVENTS - 1])
def test_search_passes_the_old_events_of_a_slow_transaction(long, count):
    server = Server([*others(20, OLD), Stored(A), Stored(B), *others(long, OLD), *others(3)])
    assert search(server, A, B, count=count) == (20, 21)


@pytest.mark.parametrize("count", [1, 2, 100])
def test_reaching_the_lowest_possible_number_proves_absence(count):
    server = Server(others(10), gone=range(7))
    lookup = AppendLookup("s", [[A, B]], NOW)
    server.search(lookup, count)
    assert verdict(lookup, [A], 7) == ABSENT
    assert verdict(lookup, [B], 6) == verdict(lookup, [B]) == UNSURE


def test_search_stops_at_the_lowest_possible_number():
    lookup = AppendLookup("s", [[A]], NOW, floor=MAX_EVENTS)
    server = Server(others(MAX_EVENTS + 9))
    server.search(lookup, 5)
    assert verdict(lookup, [A], MAX_EVENTS) == ABSENT
    assert len(server.asked) == 2


# --- uncertain results


def test_giving_up_keeps_the_events_found_so_far():
    server = Server([*others(5), Stored(A), *others(1)])
    lookup = AppendLookup("s", [[A, B]], NOW)
    lookup.take(server.answer(lookup, 2))
    assert not lookup.done
    lookup.give_up()
    assert lookup.done
    assert verdict(lookup, [A]) == (5, 5)
    assert verdict(lookup, [B]) == UNSURE


def test_invalid_creation_time_raises_protocol_error():
    lookup = AppendLookup("s", [[A]], NOW)
    with pytest.raises(ProtocolError):
        lookup.take(Server([Stored(D, 300_000_000_000)]).answer(lookup))
    lookup.give_up()
    assert verdict(lookup, [A]) == UNSURE


def test_events_found_within_the_limit_count():
    lookup = AppendLookup("s", [[A, B, C]], NOW)
    Server([Stored(A), *others(MAX_EVENTS), Stored(B), Stored(C)]).search(lookup, 1000)
    assert verdict(lookup, [B, C]) == (MAX_EVENTS + 1, MAX_EVENTS + 2)
    assert verdict(lookup, [A]) == UNSURE


def test_empty_append_needs_no_search_and_stays_uncertain():
    lookup = AppendLookup("s", [], NOW)
    assert lookup.done
    assert verdict(lookup, []) == UNSURE
    shared = AppendLookup("s", [[A], []], NOW)
    Server([*others(2), A]).search(shared)
    assert verdict(shared, []) == UNSURE


# --- any stream


class History(NamedTuple):
    """All that was ever written, what is gone of it, and the appends that wait."""

    events: list[Stored]
    gone: set[int]
    appends: list[list[bytes]]
    #: The appends that were written completely.
    whole: list[list[bytes]]

    def written(self, event_id):
        """Return whether the event was ever written, even if it is gone."""
        return any(event.id == event_id for event in self.events)


@st.composite
def histories(draw):
    """A stream into which some of our appends were written, some not, and of some only a part, by somebody else."""
    events = []
    now = NOW - draw(st.integers(0, 3000))

    def write(*ids):
        events.extend(Stored(event_id, now) for event_id in ids)

    for number in range(draw(st.integers(0, 8))):
        write(an_id(number))
        now = min(NOW, now + draw(st.sampled_from([0, 1, 290, 310])))
    # Our calls begin now; the server's clock may be behind ours by nearly five minutes.
    now = NOW - draw(st.integers(0, 299))
    appends = []
    whole = []
    for number in range(draw(st.integers(1, 4))):
        # One event may be in an append several times.
        ids = [an_id(10_000 + 10 * number + each) for each in draw(st.lists(st.integers(0, 3), min_size=1, max_size=4))]
        appends.append(ids)
        count = draw(st.sampled_from([0, len(ids), len(ids), 1]))
        write(*ids[:count])
        if count == len(ids):
            whole.append(ids)
        write(*[an_id(100 + 10 * number + each) for each in range(draw(st.integers(0, 3)))])
        now += draw(st.integers(0, 1000))
    gone = set(range(draw(st.sampled_from([0, 0, 0, 1, len(events) // 2, len(events)]))))
    if events and draw(st.booleans()):
        gone.add(draw(st.integers(0, len(events) - 1)))
    return History(events, gone, appends, whole)


@given(histories(), st.integers(1, 5))
def test_verdict_agrees_with_the_history(history, count):
    lookup = AppendLookup("s", history.appends, NOW)
    if history.events:
        Server(history.events, gone=history.gone).search(lookup, count)
    else:
        lookup.not_found(StreamNotFound("s", -1))
    for ids in history.appends:
        written = [history.written(event_id) for event_id in ids]
        if numbers := lookup.numbers_of(ids):
            assert [event.id for event in history.events[numbers[0] : numbers[1] + 1]] == ids
        elif lookup.is_absent(ids):
            assert not any(written)
        elif not history.gone:
            # Only an append of which a part was written leaves a doubt.
            assert any(written)
            assert ids not in history.whole
