"""Watches a node's groups from inside: which events are in flight, to which consumer, and which were acked.

Rule 1: an event is in flight to one connected consumer, until it is acked, nacked or timed out.
Rule 2: no consumer has more events than it asked for.
Rule 3: an acked event comes again only after a restart of the node, and only if it is after the checkpoint.
Rule 4: an ack names an event that came by the same connection, under the confirmed subscription id.
"""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

import trio

from tests.simulation.spying import spy
from tests.simulation.trace import Trace
from trio_extreme.embedded.groups.consumers import Consumer, Message
from trio_extreme.embedded.groups.group import Group, NakAction
from trio_extreme.embedded.groups.requests import Groups
from trio_extreme.embedded.requests.clients import Request

_COMES_AGAIN = (NakAction.Retry, NakAction.Unknown)


class GroupChecker:
    """Watches the groups of all nodes that run meanwhile."""

    def __init__(self, trace: Trace) -> None:
        self._trace = trace
        #: Which consumer has which event, and until when.
        self._out: dict[Consumer, dict[bytes, float]] = {}
        self._groups: dict[Consumer, Group] = {}
        #: All events that each consumer ever had.
        self._had: dict[Consumer, set[bytes]] = {}
        # For each group: how often each event was delivered, and the events handled since the node started.
        self._times: dict[tuple[str, bytes], int] = {}
        self._done: set[tuple[str, bytes]] = set()
        #: For each group, the lowest event number that it may deliver since the node restarted.
        self._first: dict[str, int] = {}

    @contextmanager
    def watching(self) -> Iterator[None]:
        with ExitStack() as stack:
            for kind, name, note in (
                (Group, "join", self._joins),
                (Group, "leave", self._leaves),
                (Group, "dismiss", self._leaves),
                (Group, "ack", self._acks),
                (Group, "nak", self._naks),
                (Groups, "ack", self._check_ids),
                (Groups, "nak", self._check_ids),
                (Groups, "load", self._begins),
            ):
                stack.enter_context(spy(kind, name, note))
            stack.enter_context(self._watching_pushes())
            yield

    @contextmanager
    def _watching_pushes(self) -> Iterator[None]:
        push = Consumer.push

        def note(consumer: Consumer, message: Message) -> bool:
            sent = push(consumer, message)
            # A fault that loses the delivery removes the consumer from the group before this returns.
            if sent and consumer in self._out:
                self._pushed(consumer, message)
            return sent

        with patch.object(Consumer, "push", note):
            yield

    # --- events of a group

    def _begins(self, groups: Groups) -> None:
        self._out, self._groups, self._done, self._first = {}, {}, set(), {}
        for settings in groups._streams.groups():
            key = f"{settings.event_stream_id}::{settings.subscription_group_name}"
            checkpoint = groups._streams.checkpoint(key)
            if checkpoint is not None:
                self._first[key] = checkpoint + (not groups._version.checkpoints_first_unhandled)

    def _joins(self, group: Group, consumer: Consumer) -> None:
        self._out[consumer] = {}
        self._had[consumer] = set()
        self._groups[consumer] = group

    def _leaves(self, _: Group, *consumers: Consumer, **__: Any) -> None:
        for consumer in consumers:
            self._out.pop(consumer, None)

    def _acks(self, group: Group, ids: Iterable[bytes]) -> None:
        for event_id in ids:
            self._over(group, event_id, handled=True)

    def _naks(self, group: Group, ids: Iterable[bytes], action: NakAction, _: str) -> None:
        for event_id in ids:
            self._over(group, event_id, handled=action not in _COMES_AGAIN)

    def _over(self, group: Group, event_id: bytes, *, handled: bool) -> None:
        # The node ignores an ack that comes too late.
        if event_id in group.outstanding and handled:
            self._done.add((group.key, event_id))
        for held in self._out.values():
            held.pop(event_id, None)

    def _check_ids(self, groups: Groups, request: Request) -> None:
        name = request.message.subscription_id
        if name not in groups._groups:
            self._trace.problem(f"an ack or nak names the unknown subscription {name!r}")
        _, consumer = groups._consumers.get((request.client, request.correlation), (None, None))
        had = set(request.message.processed_event_ids) if consumer is None else self._had[consumer]
        for event_id in set(request.message.processed_event_ids) - had:
            self._trace.problem(f"{name} is told of event {event_id.hex()[:8]} by {consumer!r}, who never had it")

    def _pushed(self, consumer: Consumer, message: Message) -> None:
        group, now = self._groups[consumer], trio.current_time()
        key = group.key, message.id
        times = self._times[key] = self._times.get(key, 0) + 1
        what = f"{group.key} hands out number {message.number}"
        for other, held in self._out.items():
            if self._groups[other] is group and held.get(message.id, 0.0) > now:
                self._trace.problem(f"{what} while {other!r} has it")
        if key in self._done:
            self._trace.problem(f"{what} again, though it was handled")
        if message.number < self._first.get(group.key, 0):
            self._trace.problem(f"{what}, which is before its checkpoint")
        self._had[consumer].add(message.id)
        held = self._out[consumer]
        # Some servers keep every deadline, so a retried event may time out at any moment.
        held[message.id] = now if times > 1 and group._version.keeps_deadlines else now + group._timeout
        if sum(until > now for until in held.values()) > consumer.size:
            self._trace.problem(f"{what} to {consumer!r}, which asked for {consumer.size}")
