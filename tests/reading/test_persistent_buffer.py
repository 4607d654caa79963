"""A group's buffer by itself: whatever is pushed, taken, acked, nacked and interrupted, in any order."""

from functools import partial
from types import SimpleNamespace

from hypothesis import given, strategies as st

from tests.support.grouping import delivery
from trio_extreme import NakAction
from trio_extreme.engine.mailbox import Opened
from trio_extreme.reading.persistent_buffer import PersistentBuffer
from trio_extreme.reading.returned_events import ReturnedEvents
from trio_extreme.tcp.transport import TcpTransport

IN_FLIGHT = 4
STEPS = ["push", "push", "push", "take", "take", "take all", "ack", "nak", "ack list", "connect", "interrupt"]


class Model:
    """A consumer, and what it may expect of its buffer."""

    def __init__(self):
        self.buffer = PersistentBuffer(
            "s",
            2 * IN_FLIGHT,
            1_000_000,
            TcpTransport(),
            on_overflow=self.overflow,
            # The ids of a category do not repeat, so this needs no engine.
            make_returned=partial(ReturnedEvents, SimpleNamespace(requests=None), ("$ce-s", "g"), None, in_flight=1),
        )
        self.connections = 0
        #: The numbers of the events that were pushed through the current connection and not taken since.
        self.pushed = set()
        self.taken = []
        self.lists = []
        #: The ids of the deliveries that were nacked, each an object of its own.
        self.nacked = set()

    def overflow(self):
        self.buffer.paused = True
        self.buffer.close()
        self.pushed.clear()

    def step(self, step, number):
        buffer = self.buffer
        if step == "connect" and buffer.connection is None:
            self.connections += 1
            correlation = self.connections.to_bytes(16, "big")
            buffer.paused = False
            buffer.opened(Opened(1, correlation), again=False)
        elif step == "interrupt":
            buffer.interrupted()
            self.pushed.clear()
        elif step == "push" and buffer.connection is not None:
            self.pushed.add(number)
            buffer.put([delivery(number).SerializeToString()])
        elif step in {"take", "take all"}:
            self.take(only_one=step == "take")
        elif step in {"ack", "nak"} and self.taken:
            self.settle(self.taken[number % len(self.taken)], handled=step == "ack")
        elif step == "ack list" and self.lists:
            events = self.lists.pop()
            if not buffer.settle_all(events):
                for event in events:
                    self.settle(event, handled=True)
        assert buffer.events <= 2 * IN_FLIGHT

    def take(self, *, only_one):
        if not self.buffer.fill(3):
            # Nothing is kept back.
            assert not self.pushed
            return
        events = [next(self.buffer.ready_events)] if only_one else self.buffer.take()
        if not only_one:
            self.lists.append(events)
        for event in events:
            assert event.lease is self.buffer.connection
            self.pushed.discard(event.number)
            self.taken.append(event)

    def settle(self, event, *, handled):
        """Nothing is sent about a delivery after its nak."""
        sent = self.buffer.settle(event, None if handled else NakAction.RETRY)
        assert not sent or id(event.ack_id_bytes) not in self.nacked
        if not handled and sent:
            self.nacked.add(id(event.ack_id_bytes))


@given(st.lists(st.tuples(st.sampled_from(STEPS), st.integers(0, 5)), max_size=80))
def test_each_pushed_event_can_be_taken_unless_its_connection_has_ended(steps):
    model = Model()
    for step, number in [("connect", 0), *steps, *[("take", 0)] * 20]:
        model.step(step, number)
    assert not model.pushed


@given(st.lists(st.integers(1, 5000), min_size=1, max_size=8))
def test_the_sizes_are_those_of_the_events_that_nobody_took(sizes):
    model = Model()
    model.step("connect", 0)
    bodies = [delivery(number, data=bytes(size)).SerializeToString() for number, size in enumerate(sizes)]
    model.buffer.put(bodies)
    for taken in range(len(bodies) + 1):
        assert (model.buffer.events, model.buffer.size) == (len(bodies) - taken, sum(map(len, bodies[taken:])))
        model.step("take", 0)
