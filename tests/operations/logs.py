"""A model of a server's log for property tests, with holes and with records that become visible late."""

from hypothesis import strategies as st

from tests.support.answers import record
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import Position
from trio_extreme.wire import schema


def asked(operation, message):
    return message.FromString(operation.payload())


def inclusive(commit, prepare):
    return Position(commit, prepare, inclusive=True)


START = inclusive(0, 0)
YES = Filter.by_stream("yes")


SIZE = 10
"""Bytes of a record."""


class Log:
    """A log with records of ten bytes, of which pages show the first `visible`."""

    def __init__(self, places):
        self.places = sorted(places)
        self.visible = len(self.places)

    def read(self, track, count=100):
        """The page that the track asks for, over the wire."""
        operation = track.request(track.next, count, by_server=False)
        question = asked(operation, schema.ReadAllEvents)
        start = Position(question.commit_position, question.prepare_position)
        found = [place for place in self.places[: self.visible] if place >= start][: question.max_count]
        following = self._behind(found[-1]) if found else start
        done = schema.ReadAllEventsCompleted(
            commit_position=start.commit,
            prepare_position=start.prepare,
            events=self.push(*found),
            next_commit_position=following.commit,
            next_prepare_position=following.prepare,
        )
        return operation.read(done.SerializeToString())

    @staticmethod
    def _behind(place):
        """Return the start of the next page: after a record, or after an event within a transaction."""
        if place.commit == place.prepare:
            return Position(place.commit + SIZE, 0)
        return Position(place.commit, place.prepare + SIZE)

    @staticmethod
    def push(*places):
        return [
            schema.ResolvedEvent(event=record(0), commit_position=place.commit, prepare_position=place.prepare)
            for place in places
        ]


class FilteredLog(Log):
    """A log of which only some records match. A server that filters examines as many of them as a page may have."""

    def __init__(self, places, matching):
        super().__init__(places)
        self.matching = set(matching)

    def page(self, track, count=100, *, filters=True):
        """The page that `track` asks for, over the wire."""
        operation = track.request(track.next, count, by_server=filters)
        question = asked(operation, schema.FilteredReadAllEvents if filters else schema.ReadAllEvents)
        start = Position(question.commit_position, question.prepare_position)
        rest = [place for place in self.places[: self.visible] if place >= start]
        seen = rest[: question.max_count]
        following = self._behind(seen[-1]) if seen else start
        kind = schema.FilteredReadAllEventsCompleted if filters else schema.ReadAllEventsCompleted
        done = kind(
            events=self.sent_by(*seen, filters=filters),
            next_commit_position=following.commit,
            next_prepare_position=following.prepare,
        )
        if filters:
            done.is_end_of_stream = len(seen) < question.max_count
        return operation.read(done.SerializeToString())

    def send(self, *places):
        """These records, each in a stream that matches or does not."""
        return [
            schema.ResolvedEvent(
                event=record(0, stream="yes" if place in self.matching else "no"),
                commit_position=place.commit,
                prepare_position=place.prepare,
            )
            for place in places
        ]

    def sent_by(self, *places, filters):
        """Return the records that a server sends, with or without filtering."""
        return self.send(*[place for place in places if not filters or place in self.matching])


def at(*places):
    return [Position(place, place) for place in places]


def places_of(events):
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
    places = []
    position = 0
    for hidden, events in gaps:
        position += SIZE * hidden
        prepares = [position + SIZE * number for number in range(events)]
        position += SIZE * events
        places += [Position(position, prepare) for prepare in prepares] or at(position)
        position += SIZE
    return places


def with_transaction(places, count):
    """Round a count of events up to the end of a transaction.

    A transaction shows as a whole: servers read it when they read its commit.
    """
    return count + len([place for place in places[count:] if count and place.commit == places[count - 1].commit])


LOGS = st.lists(st.tuples(st.integers(0, 2), st.sampled_from([0, 0, 1, 3])), max_size=15).map(some_log)
"""The positions of all events of a log."""
