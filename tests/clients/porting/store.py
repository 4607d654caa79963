"""The embedded node that both clients use. kurrentdbclient prepares and inspects its streams."""

import json
from itertools import count

from kurrentdbclient import NewEvent, StreamState

from tests.clients.porting.outcomes import failure, outcome

STATES = ("missing", "plain", "truncated", "deleted", "recreated", "tombstoned")


class Store:
    def __init__(self, server, official):
        self._server = server
        self._official = official
        self._numbers = count()

    def new_name(self):
        return f"name{next(self._numbers)}"

    def put(self, stream, *types, data=b"{}"):
        """Append an event of each type, and return the commit position of the last."""
        events = [NewEvent(name, data, b'{"by": "ana"}') for name in types]
        commit = self._official.append_to_stream(stream, events=events, current_version=StreamState.ANY)
        self._server.wait_for_projections()
        return commit

    def new_stream(self, state):
        """Return the name of a new stream in one of `STATES`. Unless it is missing, it gets the events 0 to 2 first."""
        stream = self.new_name()
        if state != "missing":
            self.put(stream, "A", "B", "C")
        if state == "truncated":
            self._official.set_stream_metadata(stream, metadata={"$tb": 2})
        if state in ("deleted", "recreated"):
            self._official.delete_stream(stream, current_version=2)
        if state == "recreated":
            self.put(stream, "D")
        if state == "tombstoned":
            self._official.tombstone_stream(stream, current_version=2)
        return stream

    def new_links(self):
        """Return the name of a stream with a link to a deleted event, a link to an event, and the event Last."""
        stream = self.new_name()
        for state in ("deleted", "plain"):
            self.put(stream, "$>", data=f"2@{self.new_stream(state)}".encode())
        self.put(stream, "Last")
        return stream

    def contents(self, stream):
        """Return what is stored in a stream and in its metadata stream, without names, IDs and times."""
        return outcome(self._events, stream), outcome(self._events, f"$${stream}")

    def effect(self, write, state="missing"):
        """Call `write` with a new stream, and return its error and the stream's contents."""
        stream = self.new_stream(state)
        return failure(write, stream), self.contents(stream)

    def _events(self, stream):
        return [
            (event.stream_position, event.type, event.content_type, parse(event.data), parse(event.metadata))
            for event in self._official.get_stream(stream)
        ]


def parse(data):
    """The clients format JSON differently."""
    try:
        return json.loads(data)
    except ValueError:
        return data
