"""A model of a server's log for property tests, with holes and with records that become visible late."""

from hypothesis import strategies as st

from tests.support.answers import record
from tests.support.tcp_coding import payload_of, read_answer
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import Position
from trio_extreme.wire import schema


def inclusive(commit, prepare):
    return Position(commit, prepare, inclusive=True)


START = inclusive(0, 0)
YES = Filter.by_stream("yes")


SIZE = 10
"""Bytes of a record."""


class Log:
    """A log of which pages show the first `visible` records. A filter examines as many as a page may have."""

    def __init__(self, positions, matching=()):
        self.positions = sorted(positions)
        self.visible = len(self.positions)
        self.matching = set(matching)

    def read(self, catch_up, count=100, *, filters=False):
        """The page that `catch_up` asks for, over the wire."""
        operation = catch_up.request(catch_up.next, count, by_server=filters)
        request = (schema.FilteredReadAllEvents if filters else schema.ReadAllEvents).FromString(payload_of(operation))
        start = Position(request.commit_position, request.prepare_position)
        rest = [position for position in self.positions[: self.visible] if position >= start]
        seen = rest[: request.max_count]
        following = _after(seen[-1]) if seen else start
        kind = schema.FilteredReadAllEventsCompleted if filters else schema.ReadAllEventsCompleted
        done = kind(
            events=self.sent_by(*seen, filters=filters),
            next_commit_position=following.commit,
            next_prepare_position=following.prepare,
        )
        if filters:
            done.is_end_of_stream = len(seen) < request.max_count
        return read_answer(operation, done.SerializeToString())

    def send(self, *positions):
        """These records, each in a stream that matches or does not."""
        return [
            schema.ResolvedEvent(
                event=record(0, stream="yes" if position in self.matching else "no"),
                commit_position=position.commit,
                prepare_position=position.prepare,
            )
            for position in positions
        ]

    def sent_by(self, *positions, filters):
        """Return the records that a server sends, with or without filtering."""
        return self.send(*[position for position in positions if not filters or position in self.matching])


def _after(position):
    """Return the start of the next page: after a record, or after an event within a transaction."""
    if position.commit == position.prepare:
        return Position(position.commit + SIZE, 0)
    return Position(position.commit, position.prepare + SIZE)


def at(*commits):
    return [Position(commit, commit) for commit in commits]


def positions_of(events):
    return [event.position for event in events]


class Choices:
    """Decisions of the server and the network, drawn by Hypothesis."""

    def __init__(self, data):
        self._data = data

    def number(self, least, most):
        return self._data.draw(st.integers(least, most))

    def flag(self):
        return self._data.draw(st.booleans())


def some_log(gaps):
    """Return the positions of plain events and transactions, with hidden records between them."""
    positions = []
    offset = 0
    for hidden, events in gaps:
        offset += SIZE * hidden
        prepares = [offset + SIZE * number for number in range(events)]
        offset += SIZE * events
        positions += [Position(offset, prepare) for prepare in prepares] or at(offset)
        offset += SIZE
    return positions


def with_transaction(positions, count):
    """Round a count of events up to the end of a transaction.

    A transaction shows as a whole: servers read it when they read its commit.
    """
    return count + len(
        [position for position in positions[count:] if count and position.commit == positions[count - 1].commit]
    )


LOGS = st.lists(st.tuples(st.integers(0, 2), st.sampled_from([0, 0, 1, 3])), max_size=15).map(some_log)
"""The positions of all events of a log."""
