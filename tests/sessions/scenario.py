"""A typical session of a program, and the checks that hold however it ends."""

import trio

from tests.support.leaks import tasks_below
from trio_extreme import (
    NO_STREAM,
    ConnectFailed,
    ConnectionLost,
    NewEvent,
    OutcomeUnknown,
    ProtocolError,
    TrioExtremeError,
    open_connection,
)

#: The errors that a broken network may cause.
BROKEN_NETWORK = (ConnectionLost, OutcomeUnknown, ConnectFailed, ProtocolError)
PUSHED = ("pushed", [3, 4])
#: Mock seconds. A silent peer costs some; more than this is hanging.
LONG_ENOUGH = 300.0


def make_events(first, count):
    return [NewEvent("told", b"%d" % number * 5) for number in range(first, first + count)]


class Scenario:
    """The calls of a session on its own stream, and their results so far."""

    def __init__(self, stream):
        self.stream = stream
        self.first = make_events(0, 3)
        self.second = make_events(3, 2)
        #: The results, in order.
        self.results = []
        self.error = None

    async def run(self, conn):
        """Append, read, subscribe live, append, receive, subscribe from the start, and ping."""
        written = await conn.append(self.stream, self.first, expected=NO_STREAM)
        self.results.append(("appended", written.first, written.last))
        self.results.append(
            ("read", [(event.number, event.data) async for event in conn.read_stream(self.stream, page_size=2)])
        )
        async with conn.subscribe_live(self.stream) as events:
            written = await conn.append(self.stream, self.second, expected=written.last)
            self.results.append(("appended", written.first, written.last))
            with trio.move_on_after(60):  # noqa: ASYNC100 - anext waits
                self.results.append(("pushed", [((await anext(events)).number) for _ in self.second]))
        async with conn.subscribe(self.stream) as events:
            # A request that arrives damaged may have written to another stream, or follow another.
            with trio.move_on_after(120):  # noqa: ASYNC100 - anext waits
                self.results.append(("followed", [((await anext(events)).number) for _ in self.first + self.second]))
        await conn.ping()
        self.results.append("pinged")

    @property
    def appended(self):
        """The number of acknowledged appends."""
        return sum(isinstance(entry, tuple) and entry[0] == "appended" for entry in self.results)

    @property
    def whole(self):
        """The results of a session without faults."""
        read = [(number, event.data) for number, event in enumerate(self.first)]
        after_reading = [("appended", 3, 4), PUSHED, ("followed", [0, 1, 2, 3, 4]), "pinged"]
        return [("appended", 0, 2), ("read", read), *after_reading]

    @property
    def is_complete(self):
        """True if all results are there. A lost session may only lose the events of the live subscription."""
        return self.results in (self.whole, [entry for entry in self.whole if entry != PUSHED])


async def run_scenario(stream, settings, connect):
    """Run a session. Check that it ends, raises only the library's errors, and leaves no task."""
    before = client_tasks()
    scenario = Scenario(stream)
    with trio.fail_after(LONG_ENOUGH):  # noqa: ASYNC912 - opening a connection waits
        try:
            async with open_connection(settings, connect=connect) as conn:
                await scenario.run(conn)
        except TrioExtremeError as error:
            scenario.error = error
    assert client_tasks() == before
    return scenario


async def check_against_store(scenario, node):
    """Check that the stream has each acknowledged event once, and otherwise only events with an unknown outcome."""
    async with open_connection(node.settings, connect=node.connect) as conn:
        stored = [event.id async for event in conn.read_stream(scenario.stream, missing_ok=True)]
    batches = [scenario.first, scenario.second][: scenario.appended]
    acknowledged = [event.id for batch in batches for event in batch]
    possible = [acknowledged]
    if isinstance(scenario.error, OutcomeUnknown):
        possible.append(acknowledged + list(scenario.error.event_ids))
    assert stored in possible


def client_tasks():
    """Return the names of the client's tasks, without those that a gRPC session keeps for later requests."""
    names = (task.name for task in tasks_below(trio.lowlevel.current_root_task()))
    return sorted(
        name
        for name in names
        if name.startswith("trio_extreme.")
        and not name.startswith("trio_extreme.embedded")
        and not name.endswith(("Pages._expire", "GrpcSession._serve_appends"))
    )
