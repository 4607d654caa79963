"""The frames that one client sends and receives, and the rules that they must follow.

Rule 1: urgent frames leave before all others, and the answer to a heartbeat with the next send.
Rule 2: nothing is sent for a caller that has left.
Rule 3: each attempt has a correlation id of its own. Only an unsubscribe repeats one.
Rule 4: a connection is closed before the next one is opened.
Rule 5: requests that can be repeated are sent first in the next session, in the same order.
Rule 6: buffers stay within their limits after each chunk.
"""

from collections import deque
from collections.abc import Callable, Sequence
from math import inf

import trio

from tests.simulation.ledger import Call, Ledger
from tests.simulation.trace import Frame, FrameSplitter, Trace
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, command_name
from trio_extreme.wire.framing import NO_CORRELATION

_ACKS = (Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS, Command.PERSISTENT_SUBSCRIPTION_NAK_EVENTS)

_ANSWERS = (Command.HEARTBEAT_RESPONSE, Command.UNSUBSCRIBE_FROM_STREAM, *_ACKS)
"""These commands reuse a correlation id."""

_REPEATED = (
    Command.CREATE_PERSISTENT_SUBSCRIPTION,
    Command.UPDATE_PERSISTENT_SUBSCRIPTION,
    Command.DELETE_PERSISTENT_SUBSCRIPTION,
)
"""If a server ignores these commands, the client sends them again with the same id."""

_URGENT = (*_ANSWERS, Command.HEARTBEAT_REQUEST)
"""These commands never wait for requests."""


class FrameChecker:
    """The frames of one client on all its connections."""

    def __init__(self, client: str, attempt_timeout: float, ledger: Ledger, trace: Trace) -> None:
        self.client = client
        #: A `ClientEnd` for each connection.
        self.ends = []
        #: Checks the client's buffers, once it is connected.
        self.check_buffers: Callable[[], None] = lambda: None
        #: When the node's data last arrived over a gRPC connection that no longer carries the client's data.
        self.heard_one_way_at = 0.0
        #: The ids of acked and nacked events.
        self.settled: set[bytes] = set()
        self._ledger = ledger
        self._trace = trace
        self._used: set[bytes] = set()
        self._order = Order(attempt_timeout, trace)
        self._incoming = FrameSplitter()
        # Received heartbeats. Their answers are due once the client reads again.
        self._asked: deque[bytes] = deque()
        self._owed: deque[bytes] = deque()

    def connecting(self, label: str) -> None:
        """The client opens a connection."""
        if open_ones := [end.label for end in self.ends if not end.is_closed]:
            self._trace.problem(f"{label} is opened while {', '.join(open_ones)} is not closed yet")
        self._incoming = FrameSplitter()
        self._asked.clear()
        self._owed.clear()

    def receives(self, chunk: bytes) -> None:
        """The client has received data."""
        frames = self._incoming.feed(chunk)
        for frame in frames:
            if frame.command == Command.HEARTBEAT_REQUEST:
                self._asked.append(frame.correlation)
            elif frame.command in (Command.NOT_HANDLED, Command.WRITE_EVENTS_COMPLETED):
                self._order.answered(frame.correlation)

    def asks_for_more(self) -> None:
        """The client has dispatched all received frames."""
        self._owed += self._asked
        self._asked.clear()
        self.check_buffers()

    def sends(self, label: str, frames: Sequence[Frame]) -> None:
        """The client hands frames to its socket."""
        for frame in frames:
            self._trace.note(f"{label} →", frame)
            self._check_id(frame)
            if frame.command in (Command.WRITE_EVENTS, Command.TRANSACTION_WRITE):
                self._check_caller(label, frame)
            elif frame.command in _ACKS:
                self.settled.update(frame.message.processed_event_ids)
        # A session that has just ended has nothing to send.
        if frames:
            self._check_lanes(label, frames)
            self._check_heartbeats(label, frames)

    def arrives(self, label: str, frame: Frame) -> None:
        """The node receives a frame, perhaps long after the client has closed that connection."""
        if frame.command == Command.WRITE_EVENTS:
            message = frame.message
            self._ledger.arrived([event.event_id for event in message.events], int(label.removeprefix(self.client)))

    def _check_caller(self, label: str, frame: Frame) -> None:
        message = frame.message
        calls = [self._ledger.waiting_for(event.event_id) for event in message.events]
        if None in calls:
            ids = ", ".join(event.event_id.hex()[:8] for event in message.events)
            self._trace.problem(f"sent for a caller who has gone: events {ids}")
        elif calls and isinstance(message, schema.WriteEvents) and message.expected_version >= 0:
            self._order.sends(label, frame.correlation, calls[0])

    def _check_id(self, frame: Frame) -> None:
        if frame.command in _ANSWERS:
            return
        if frame.correlation == NO_CORRELATION:
            self._trace.problem(f"{command_name(frame.command)} is sent under no id")
        elif frame.correlation in self._used and frame.command not in _REPEATED:
            self._trace.problem(f"{command_name(frame.command)} is sent under an id that was used before")
        self._used.add(frame.correlation)

    def _check_lanes(self, label: str, frames: Sequence[Frame]) -> None:
        urgent = [frame.command in _URGENT for frame in frames]
        if urgent != sorted(urgent, reverse=True):
            self._trace.problem(f"{label} sends urgent frames after requests")

    def _check_heartbeats(self, label: str, frames: Sequence[Frame]) -> None:
        answered = [frame.correlation for frame in frames if frame.command == Command.HEARTBEAT_RESPONSE]
        while self._owed:
            if self._owed.popleft() not in answered:
                self._trace.problem(f"{label} sends requests before its answer to a heartbeat")


class Order:
    """Check the order in which a client sends appends with an expected version number, for each stream.

    These can be sent again without a look into the stream. Appends to other streams may wait for one.
    """

    def __init__(self, attempt_timeout: float, trace: Trace) -> None:
        self._attempt_timeout = attempt_timeout
        self._trace = trace
        # For each call, the sequence number of its first frame.
        self._first: dict[int, int] = {}
        # For each unanswered call, the sequence number and time of its last frame.
        self._sent: dict[int, tuple[int, float]] = {}
        self._by_correlation: dict[bytes, int] = {}
        self._count = 0
        self._label = ""
        # The number of requests sent before this connection began and, by stream, the call that it repeated last.
        self._began = 0
        self._repeated: dict[str, float] = {}

    def sends(self, label: str, correlation: bytes, call: Call) -> None:
        """The client sends the append of this call."""
        if label != self._label:
            self._label, self._began, self._repeated = label, self._count, {}
        before, sent_at = self._sent.get(call.number, (inf, inf))
        rank = self._first.get(call.number, inf)
        # A request without an answer, or refused by a node that was not ready, is sent again at any time, so its order
        # does not count.
        if rank == inf or (before <= self._began and trio.current_time() < sent_at + self._attempt_timeout):
            if rank < self._repeated.get(call.stream, 0):
                self._trace.problem(f"{label} sends call {call.number} after others that came later")
            self._repeated[call.stream] = rank
        self._count += 1
        self._first.setdefault(call.number, self._count)
        self._sent[call.number] = self._count, trio.current_time()
        self._by_correlation[correlation] = call.number

    def answered(self, correlation: bytes) -> None:
        """Note an answer: the next session need not repeat this call."""
        self._sent.pop(self._by_correlation.get(correlation, 0), None)
