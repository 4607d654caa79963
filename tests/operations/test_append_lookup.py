"""The search for the events of an unanswered append: found, missing or uncertain."""

from __future__ import annotations

from typing import NamedTuple

import pytest
from hypothesis import given, strategies as st

from trio_extreme.errors import ProtocolError, StreamNotFound
from trio_extreme.operations.append_lookup import MAX_BYTES, MAX_EVENTS, OLD_EVENTS, AppendLookup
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

    def answer(self, look, count=4096):
        """The next page, over the wire (docs/protocol.md, 3.5)."""
        operation = look.operation(count)
        question = schema.ReadStreamEvents.FromString(operation.payload())
        self.asked.append(question)
        last = len(self.events) - 1
        start = last if question.from_event_number == -1 else question.from_event_number
        numbers = range(start, max(start - question.max_count, -1), -1)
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
        return operation.read(done.SerializeToString())

    def search(self, look, count=4096):
        while not look.done:
            look.take(self.answer(look, count))


def others(count, created=NOW):
    """Events of somebody else."""
    return [Stored(an_id(number), created) for number in range(count)]


def looked(server, *ids, count=4096):
    """Return the verdict on one append."""
    look = AppendLookup("s", [ids], NOW)
    server.search(look, count)
    return verdict(look, ids)


def verdict(look, ids, floor=0):
    return look.numbers_of(ids) or (ABSENT if look.is_absent(ids, floor) else UNSURE)


# --- there


@pytest.mark.parametrize("created", [NOW - 10_000, NOW + 10_000])
def test_what_is_there_is_there_whatever_its_age(created):
    assert looked(Server([*others(2), Stored(A, created)]), A) == (2, 2)


@pytest.mark.parametrize("count", [1, 100])
def test_of_an_event_that_is_there_twice_the_later_counts(count):
    assert looked(Server([Stored(A), *others(3), Stored(A), *others(1)]), A, count=count) == (4, 4)


def test_once_all_are_found_nothing_more_is_read():
    server = Server([*others(10), Stored(A), *others(1)])
    assert looked(server, A, count=2) == (10, 10)
    assert len(server.asked) == 1


def test_found_although_something_else_is_gone():
    assert looked(Server([*others(5), Stored(A), *others(5)], gone=[8]), A, count=2) == UNSURE
    assert looked(Server([*others(5), Stored(A), *others(5)], gone=[0, 1, 2, 3]), A, count=2) == (5, 5)


# --- surely not there


@pytest.mark.parametrize("count", [20, 100, 4096])
def test_down_to_many_that_are_surely_older_than_the_call(count):
    server = Server([*others(4000, OLD), *others(5)])
    assert looked(server, A, count=count) == ABSENT
    # No further than that.
    assert sum(question.max_count for question in server.asked) < OLD_EVENTS + 5 + count
    assert looked(Server([*others(MAX_EVENTS), *others(OLD_EVENTS - 1, OLD)]), A, count=count) == UNSURE


@pytest.mark.parametrize("count", [1, 2, 3, 100])
def test_down_to_the_last_that_is_left_and_older_than_the_call(count):
    assert looked(Server([*others(50, OLD), *others(5)], gone=range(49)), A, count=count) == ABSENT


def test_down_to_a_few_large_ones_that_are_older():
    server = Server([*others(50, OLD), *others(2)], size=1024 * 1024)
    assert looked(server, A, count=2) == ABSENT
    assert len(server.asked) == 3


@pytest.mark.parametrize("count", [1, 8, 100])
@pytest.mark.parametrize("long", [1, 8, OLD_EVENTS - 1])
def test_a_transaction_that_was_written_before_the_call_and_committed_after_it(long, count):
    """Its events are as old as they were when they were written, and lie above ours."""
    server = Server([*others(20, OLD), Stored(A), Stored(B), *others(long, OLD), *others(3)])
    assert looked(server, A, B, count=count) == (20, 21)


@pytest.mark.parametrize("count", [1, 2, 100])
def test_down_to_the_first_number_where_it_can_be(count):
    server = Server(others(10), gone=range(7))
    look = AppendLookup("s", [[A, B]], NOW)
    server.search(look, count)
    assert verdict(look, [A], 7) == ABSENT
    assert verdict(look, [B], 6) == verdict(look, [B]) == UNSURE


def test_not_beyond_the_first_number_where_it_can_be():
    look = AppendLookup("s", [[A]], NOW, floor=MAX_EVENTS)
    server = Server(others(MAX_EVENTS + 9))
    server.search(look, 5)
    assert verdict(look, [A], MAX_EVENTS) == ABSENT
    assert len(server.asked) == 2


def test_just_at_the_bound_of_what_is_read():
    assert looked(Server(others(MAX_EVENTS)), A) == ABSENT


# --- uncertain results


def test_what_cannot_be_read():
    """No master, no access, deleted for ever: it says nothing about what was not found before."""
    server = Server([*others(5), Stored(A), *others(1)])
    look = AppendLookup("s", [[A, B]], NOW)
    look.take(server.answer(look, 2))
    assert not look.done
    look.give_up()
    assert look.done
    assert verdict(look, [A]) == (5, 5)
    assert verdict(look, [B]) == UNSURE


def test_an_event_whose_age_nobody_tells():
    """An event without a creation time may be new."""
    assert looked(Server([*others(5), Stored(D, 0)], gone=range(5)), A) == UNSURE


def test_an_event_of_no_calendar():
    look = AppendLookup("s", [[A]], NOW)
    with pytest.raises(ProtocolError):
        look.take(Server([Stored(D, 300_000_000_000)]).answer(look))
    look.give_up()
    assert verdict(look, [A]) == UNSURE


@pytest.mark.parametrize(
    ("stored", "ids"),
    [
        pytest.param([A], [A, B], id="the second is missing"),
        pytest.param([B], [A, B], id="the first is missing"),
        pytest.param([A, C], [A, B, C], id="one between is missing"),
        pytest.param([B, A], [A, B], id="another order"),
        pytest.param([A, D, B], [A, B], id="another between"),
        pytest.param([A], [A, A], id="one for two"),
    ],
)
def test_only_some_of_the_ids(stored, ids):
    assert looked(Server([*others(3), *map(Stored, stored)]), *ids) == UNSURE


def test_so_many_bytes_and_no_more():
    server = Server(others(30), size=MAX_BYTES // 16)
    assert looked(server, A, count=4) == UNSURE
    assert len(server.asked) == 4


def test_what_was_found_before_the_bounds_counts():
    look = AppendLookup("s", [[A, B, C]], NOW)
    Server([Stored(A), *others(MAX_EVENTS), Stored(B), Stored(C)]).search(look, 1000)
    assert verdict(look, [B, C]) == (MAX_EVENTS + 1, MAX_EVENTS + 2)
    assert verdict(look, [A]) == UNSURE


# --- how it is asked


def test_an_append_of_nothing_is_not_looked_for():
    look = AppendLookup("s", [], NOW)
    assert look.done
    assert verdict(look, []) == UNSURE


def test_of_nothing_beside_others_nothing_is_known():
    look = AppendLookup("s", [[A], []], NOW)
    Server([*others(2), Stored(A)]).search(look)
    assert verdict(look, []) == UNSURE


@pytest.mark.parametrize("count", [1, 2, 100])
def test_an_append_that_has_one_event_several_times(count):
    server = Server([*others(2), Stored(A), Stored(B), Stored(A), *others(1)])
    assert looked(server, A, B, A, count=count) == (2, 4)
    assert looked(server, A, A, count=count) == UNSURE


# --- whatever the stream is like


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
def test_what_is_said_is_true(history, count):
    look = AppendLookup("s", history.appends, NOW)
    if history.events:
        Server(history.events, gone=history.gone).search(look, count)
    else:
        look.not_found(StreamNotFound("s", -1))
    for ids in history.appends:
        written = [history.written(event_id) for event_id in ids]
        if numbers := look.numbers_of(ids):
            assert [event.id for event in history.events[numbers[0] : numbers[1] + 1]] == ids
        elif look.is_absent(ids):
            assert not any(written)
        elif not history.gone:
            # Only an append of which a part was written leaves a doubt.
            assert any(written)
            assert ids not in history.whole
