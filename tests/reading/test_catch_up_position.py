"""The position of a catch-up subscription: overlapping pages and pushes deliver each event exactly once."""

import pytest
from hypothesis import given, strategies as st

from tests.support.answers import record
from tests.support.logs import LOGS, START, YES, Choices, Log, at, inclusive, positions_of, with_transaction
from tests.support.tcp_coding import payload_of, read_answer
from trio_extreme.model.events import Events, LogEvent
from trio_extreme.model.values import Position
from trio_extreme.operations.reading import LAST, LogPage, ReadAll
from trio_extreme.operations.subscribing import Confirmation
from trio_extreme.reading.catch_up_position import FilteredCatchUpPosition, LogCatchUpPosition, StreamCatchUpPosition
from trio_extreme.wire import schema

Read = schema.ReadStreamEventsCompleted.ReadStreamResult


def in_stream(first=0):
    return StreamCatchUpPosition("s", first, resolve_links=True, require_master=False)


def in_log(checkpoint=START):
    return LogCatchUpPosition(checkpoint, resolve_links=False, require_master=False)


class Stream:
    """A server's stream; some events may be missing."""

    def __init__(self, numbers, *, links=False):
        self.numbers = numbers
        self.last = max(numbers, default=-1)
        self._links = links

    def read(self, position, count=100):
        operation = position.request(position.next, count)
        request = schema.ReadStreamEvents.FromString(payload_of(operation))
        first, end = request.from_event_number, request.from_event_number + request.max_count
        done = schema.ReadStreamEventsCompleted(
            events=[self._event(schema.ResolvedIndexedEvent, n) for n in self.numbers if first <= n < end],
            result=Read.Success,
            next_event_number=min(end, self.last + 1),
            last_event_number=self.last,
            is_end_of_stream=end > self.last,
        )
        return read_answer(operation, done.SerializeToString())

    def _event(self, kind, number):
        if not self._links:
            return kind(event=record(number))
        # The numbers of the targets go down, those of the links go up.
        return kind(event=record(1000 - number, stream="elsewhere"), link=record(number, type="$>"))

    def push(self, *numbers):
        return [self._event(schema.ResolvedEvent, number) for number in numbers]


def numbers_of(events):
    return [event.checkpoint for event in events]


# --- `$all`, by positions

# Three events of a transaction that was committed at 60, between plain ones.
IN_TRANSACTION = [Position(60, 20), Position(60, 30), Position(60, 50)]
LOG = Log([*at(0, 10, 40), *IN_TRANSACTION, *at(70, 80, 100)])


def test_the_target_is_the_confirmed_position():
    position = in_log()
    position.set_target(Confirmation(80, None))
    # If the next page begins at the confirmed record, this one is still missing.
    position.take_page(LogPage(LOG.read(position, 2).events, Position(80, 80), is_end=False, size=0, at=START))
    assert not position.reached
    position.take_page(LOG.read(position))
    assert position.reached
    # The last record may be one that is never returned.
    position = in_log()
    position.set_target(Confirmation(90, None))
    position.take_page(LOG.read(position))
    assert position.reached
    for checkpoint in (Position(80, 80), Position(100, 100), Position(90, 0)):
        position = in_log(checkpoint)
        position.set_target(Confirmation(80, None))
        assert position.reached


def transaction_page(*positions):
    end = Position(positions[-1].commit, positions[-1].prepare + 10)
    return LogPage(Events(LogEvent, LOG.send(*positions)), end, is_end=False, size=0, at=START)


def empty_page(position):
    return LogPage(Events(LogEvent, ()), position.next, is_end=True, size=0, at=position.next)


def test_a_target_that_commits_a_transaction_is_reached_with_an_empty_page():
    """Its events come before it, so all of them have been read when a page brings nothing more."""
    first, second, third = [Position(90, each) for each in (50, 60, 70)]
    position = in_log()
    position.take_page(transaction_page(first, second))
    position.set_target(Confirmation(90, None))
    assert (position.reached, position.next) == (False, second)
    assert positions_of(position.take_page(transaction_page(second, third))) == [third]
    assert not position.reached
    position.take_page(empty_page(position))
    assert position.reached
    # Earlier pages prove nothing about a new target, nor does a server that does not return the transaction yet.
    position.set_target(Confirmation(90, None))
    position.take_page(empty_page(position))
    assert not position.reached


@pytest.mark.parametrize(
    ("checkpoint", "reported"),
    [
        (Position(90, 90), None),
        (Position(110, 110), inclusive(110, 110)),
        (Position(110, 110, past=True), inclusive(110, 110)),
        (inclusive(110, 110), None),
        (Position(120, 30), Position(110, 110)),
        (Position(120, 120), Position(110, 110)),
    ],
)
def test_the_probe_shows_whether_a_position_is_past_the_end(checkpoint, reported):
    position = in_log(checkpoint)
    end = schema.ReadAllEventsCompleted(
        commit_position=110, prepare_position=110, next_commit_position=110, next_prepare_position=110
    )
    probe = ReadAll(Position(LAST, LAST), 1, backwards=False, resolve_links=False, require_master=True)
    page = read_answer(probe, end.SerializeToString())
    assert position.ahead_of(page) == (reported and (checkpoint, reported))


def test_only_an_empty_page_suggests_a_position_past_the_end():
    position = in_log(Position(100, 100))
    assert not position.may_be_ahead(LOG.read(position))
    assert position.may_be_ahead(empty_page(position))
    # With a filter, an empty page can be one without matches.
    assert not position.may_be_ahead(empty_page(position)._replace(next=Position(110, 110)))


# --- with a filter

FILTERED = Log(at(0, 10, 20, 40, 50, 60, 90), at(20, 60))


def filtered(checkpoint=START, *, locally=False):
    position = FilteredCatchUpPosition(checkpoint, YES, resolve_links=False, require_master=True)
    if locally:
        position.local_filter = position.requests.local_filter
    return position


@pytest.mark.parametrize("checkpoint", [inclusive(20, 0), inclusive(20, 20)])
def test_an_event_exactly_at_a_checkpoint_is_new(checkpoint):
    """KurrentDB#4970: the end of the log is reported as a checkpoint, and the next event is written there."""
    position = filtered(checkpoint)
    assert positions_of(position.take_page(FILTERED.read(position, 1, filters=True))) == at(20)
    assert positions_of(filtered(checkpoint).take_pushed(FILTERED.send(*at(20))).events) == at(20)


# --- property tests


@given(st.data(), st.sets(st.integers(0, 40)).map(sorted), st.integers(0, 45), st.booleans())
def test_each_event_of_a_stream_is_returned_once(data, numbers, first, links):
    """Pages and pushes of any length that overlap, repeat or leave out events, of a stream with holes."""
    choose, position, read = Choices(data), in_stream(first), []
    server, live = Stream(numbers, links=links), False
    for _ in range(choose.number(0, 12)):
        if live:
            begin = choose.number(0, max(0, len(numbers) - 1))
            batch = [number for number in numbers[begin : begin + choose.number(1, 8)] if choose.number(0, 9)]
            taken = position.take_pushed(server.push(*batch)) if batch else None
            read += numbers_of(taken.events) if taken else []
            live = not (taken and taken.gap)
        else:
            read += numbers_of(position.take_page(server.read(position, choose.number(1, 10))))
            if choose.flag():
                position.set_target(Confirmation(0, choose.number(-1, server.last)))
            live = position.reached
    while not (page := server.read(position, 10)).is_end:
        read += numbers_of(position.take_page(page))
    read += numbers_of(position.take_page(page))
    assert read == [number for number in numbers if number >= first]


class Follower:
    """A consumer of `$all` that stores checkpoints, and sometimes restarts from the last one.

    With `matching` it has a filter, and its servers filter or do not.
    """

    def __init__(self, choose, positions, checkpoint, *, matching=None):
        self.choose = choose
        self.log = Log(positions, positions if matching is None else matching)
        self._has_filter = matching is not None
        self.position = filtered(checkpoint) if self._has_filter else in_log(checkpoint)
        self._first = checkpoint
        self._filters = False
        self.read = []

    def new_session(self):
        if self._has_filter:
            self._filters = self.choose.flag()
            checkpoint = self.position.checkpoint()
            if checkpoint is not None and self.choose.flag():
                self.position = filtered(checkpoint)

    def take_page(self):
        page = self.log.read(self.position, self.choose.number(1, 6), filters=self._filters)
        self._take(self.position.take_page(page))
        return page

    def read_to_end(self):
        while not self.take_page().is_end:
            pass

    def subscribe(self, confirmed):
        if self._has_filter:
            self.position.local_filter = None if self._filters else self.position.requests.local_filter
        self.position.set_target(Confirmation(confirmed, None))

    def take_pushed(self, batch, before):
        """Take some events, perhaps with a checkpoint between them; `before` events of the log are older."""
        cut = self.choose.number(0, len(batch)) if self._filters else len(batch)
        self._push(batch[:cut], before)
        if 0 < cut < len(batch):
            if self.position.skip_to(inclusive(batch[cut - 1].commit, batch[cut - 1].prepare)):
                self._fill_gap(before)
            self._check_checkpoint()
        self._push(batch[cut:], before)

    def _push(self, batch, before):
        sent = self.log.sent_by(*batch, filters=self._filters)
        if sent:
            taken = self.position.take_pushed(sent)
            self._take(taken.events)
            if taken.gap:
                self._fill_gap(before)

    def _fill_gap(self, before):
        """Read pages up to the pushed events. If none is missing before them, they may be released earlier."""
        while not self.position.reached:
            if set(self.log.positions[:before]) & set(self.wanted) <= set(self.read) and self.choose.flag():
                self._take(self.position.stop_waiting_for_pages())
                break
            self.take_page()

    def stop_waiting(self):
        if not self.position.reached:
            self._take(self.position.stop_waiting_for_pages())

    def _take(self, events):
        self.read += positions_of(events)
        self._check_checkpoint()

    def _check_checkpoint(self):
        """All matches before a checkpoint were returned, and no others."""
        checkpoint = self.position.checkpoint(self.choose.number(0, 3)) if self._has_filter else None
        if checkpoint is not None:
            assert checkpoint.inclusive
            assert [each for each in self.wanted if each < checkpoint] == self.read

    @property
    def wanted(self):
        return [each for each in self.log.positions if each in self.log.matching and each > self._first]


@pytest.mark.parametrize("has_filter", [False, True])
@given(st.data(), LOGS)
def test_each_event_of_the_log_is_returned_once(has_filter, data, positions):
    """Sessions with servers that return events late, and push events that pages already brought."""
    choose = Choices(data)
    begin = choose.number(0, len(positions)) - 1
    matching = [each for each in positions if choose.flag()] if has_filter else None
    follower = Follower(choose, positions, positions[begin] if begin >= 0 else START, matching=matching)
    log, written = follower.log, 0
    for _ in range(choose.number(0, 3)):
        written = choose.number(written, len(positions))
        log.visible = with_transaction(positions, written)
        follower.new_session()
        if choose.flag():
            follower.take_page()
        log.visible = with_transaction(positions, max(0, written - choose.number(0, 3)))
        confirmed = positions[written - 1].commit if written else -1
        follower.subscribe(confirmed)
        follower.read_to_end()
        follower.stop_waiting()
        log.visible = len(positions)
        # All events of a transaction have the same commit position.
        following = [each for each in positions if each.commit > confirmed]
        while following and choose.number(0, 5):
            next_one, count = positions.index(following[0]), choose.number(1, 5)
            overlap = choose.number(1, 3) if choose.flag() else 0
            following = following[count:]
            follower.take_pushed(positions[max(0, next_one - overlap) : next_one + count], next_one)
    log.visible = len(positions)
    follower.new_session()
    follower.read_to_end()
    assert follower.read == follower.wanted
