"""Consumers of a group that give up joining, die, stall, nack events and come back.

The group has the default start. Each event that is written once it exists is handled by one of them at least once, or
parked. Their acks reach the node as long as the connection lives on which the events came.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from math import inf
from random import Random

import trio

from tests.simulation.client import TRANSIENT_ERRORS
from tests.simulation.ledger import summarize
from tests.simulation.network import ClientEnd
from tests.simulation.workloads import Context, Workload
from trio_extreme import (
    ConsumerStrategy,
    NakAction,
    PersistentEvent,
    PersistentSettings,
    PersistentSubscription,
    TrioExtremeError,
)
from trio_extreme.embedded.groups.group import Group
from trio_extreme.embedded.groups.streams import checkpoint_stream, parked_stream
from trio_extreme.embedded.node import Node
from trio_extreme.embedded.storage.store import Store
from trio_extreme.embedded.versions import ServerVersion

GROUP = "team"
_TICK = 1.0
_LARGEST = 31_000
"""Bytes of the largest event's frame."""


class Team:
    """The consumers of one group, and the events that they have handled together."""

    def __init__(self, stream: str, settings: PersistentSettings) -> None:
        self.stream = stream
        self.settings = settings
        self.key = f"{stream}::{GROUP}"
        #: Ids of handled events, as an ack names them.
        self.handled: set[bytes] = set()
        #: The next event number at the time when the first worker had ensured the group.
        self.first_due: float = inf

    def __repr__(self) -> str:
        return f"<Team {self.key}: {len(self.handled)} handled>"

    @property
    def patience(self) -> float:
        """Seconds until the events of a dead consumer have come again, perhaps to another dead one."""
        return 3 * (self.settings.message_timeout + _TICK)

    def problems(self, node: Node) -> Iterator[str]:
        """Yield problems at the end of the run."""
        if missing := self.missing(node.store):
            yield f"{self.key}: nobody ever handled {missing}"
        group = self.group(node)
        if group is None:
            yield f"{self.key}: the node has no such group"
        elif self.is_busy(node):
            yield f"{self.key}: still has events: {group!r}"
        else:
            yield from self._check_checkpoint(node.store, group)

    def _check_checkpoint(self, store: Store, group: Group) -> Iterator[str]:
        last = store.records(checkpoint_stream(self.key))
        offset = json.loads(last[-1].event.data) if last else 0 if store.version.checkpoints_first_unhandled else -1
        behind = store.last_number(self.stream) - max(int(offset), self.first_due - 1)
        if behind >= self.settings.checkpoint_min_count:
            yield f"{self.key}: its checkpoint is {offset}, {behind} behind the last that was handled: {group!r}"

    def missing(self, store: Store) -> list[int]:
        """Return the numbers of events that were neither handled nor parked."""
        done = self.handled | set(self._parked(store))
        due = (record for record in store.records(self.stream) if record.number >= self.first_due)
        return [record.number for record in due if record.id not in done]

    def _parked(self, store: Store) -> Iterator[bytes]:
        """Parked links point to the resolved event, so they are matched by the number in their metadata."""
        numbers = {
            json.loads(parked.event.metadata).get("subscriptionEventNumber", 0)
            for parked in store.records(parked_stream(self.key))
        }
        return (record.id for record in store.records(self.stream) if record.number in numbers)

    def group(self, node: Node) -> Group | None:
        return node._service.groups.find(self.stream, GROUP)

    def has_unanswered_join(self, node: Node) -> bool:
        """Return whether the group has a consumer whose confirmation is held back."""
        group, is_unconfirmed = self.group(node), node._service.groups.is_unconfirmed
        return group is not None and any(is_unconfirmed(one.client, one.correlation) for one in group.consumers)

    def is_busy(self, node: Node) -> bool:
        """Return whether events are in flight or waiting."""
        group = self.group(node)
        return group is None or len(group.outstanding) > 0 or len(group.backlog) > 0


class Worker(Workload):
    """One consumer of a group, which comes back each time it has left."""

    def __init__(self, context: Context, team: Team) -> None:
        super().__init__(context, team.stream)
        self._team = team
        self._in_flight = self.random.choice((1, 2, 10, 50))
        self._pace = self.random.choice((0.0, 0.0, 0.01, 0.2))
        self._failure_rate = self.random.choice((0.0, 0.1, 0.3))
        self._impatience = self.random.choice((0.0, 0.5, 0.9))
        self._on_error = self.random.choice((None, None, NakAction.RETRY))
        #: Ids that were acked or nacked, with the connection on which the node has to learn of it.
        self._settled: list[tuple[bytes, ClientEnd]] = []
        settings = self.client.settings
        # Decoded events were within the limit when they were decoded, and so are waiting ones. One event of any size is
        # allowed.
        self.client.set_limits(team.key, 2 * self._in_flight, 2 * settings.buffer_bytes + 2 * _LARGEST)

    async def run(self) -> None:
        await self.pause()
        await self._ensure()
        while True:
            try:
                await self._consume()
            except _Crash:
                self.note("crashes")
            await trio.sleep(0.2)

    async def _ensure(self) -> None:
        while True:
            try:
                await self.client.conn.ensure_persistent(
                    self.stream, GROUP, self._team.settings, credentials=self.client.as_admin
                )
            except TRANSIENT_ERRORS:
                await trio.sleep(0.5)
            else:
                end = self.context.node.store.last_number(self.stream) + 1
                self._team.first_due = min(self._team.first_due, end)
                return

    async def _consume(self) -> None:
        subscription = self.client.conn.subscribe_persistent(
            self.stream, GROUP, in_flight=self._in_flight, on_error=self._on_error
        )
        inside = False
        is_impatient = not self.is_calm and self.random.random() < self._impatience
        try:
            with trio.move_on_after(self.random.uniform(0, 1) if is_impatient else inf) as joining:
                async with subscription as events:
                    inside, joining.deadline = True, inf
                    # A nak with STOP ends the loop.
                    with suppress(StopAsyncIteration):
                        while True:
                            await self._take(events)
            if self._team.has_unanswered_join(self.context.node):
                self.note("gives up a join before its answer")
        except TrioExtremeError as error:
            self.note(f"ended with {summarize(error)}")
            if inside or not isinstance(error, TRANSIENT_ERRORS):
                self.problem(f"ended with {summarize(error)}")

    async def _take(self, events: PersistentSubscription) -> None:
        event: PersistentEvent | None = None
        with self.maybe_cancelled():
            event = await anext(events)
        if event is None:
            return
        if self._pace and not self.is_calm:
            await trio.sleep(self.random.expovariate(1 / self._pace))
        if self.is_calm or self.random.random() >= self._failure_rate:
            await self._ack(events, event)
        else:
            await self._fail(events, event)
        if self.random.random() < self._failure_rate / 4:
            raise _Crash

    async def _ack(self, events: PersistentSubscription, event: PersistentEvent) -> None:
        self._team.handled.add(event.ack_id_bytes)
        if events._buffer.connection is event.lease and self.client.wire.ends[-1].has_frames:
            self._settled.append((event.ack_id_bytes, self.client.wire.ends[-1]))
        await events.ack(event)

    async def _fail(self, events: PersistentSubscription, event: PersistentEvent) -> None:
        """Nak the event, ignore it, or stall."""
        what = self.random.choice((*NakAction, None, "nap"))
        if what == "nap":
            await trio.sleep(self.random.uniform(0, 2 * self._team.settings.message_timeout))
        elif isinstance(what, NakAction):
            if what is NakAction.SKIP:
                self._team.handled.add(event.ack_id_bytes)
            await events.nak(event, action=what, message="too weak")

    def check_acks_sent(self) -> None:
        """Check that acks on a living connection were sent."""
        wire = self.client.wire
        lost = [
            event_id.hex()[:8] for event_id, end in self._settled if not end.is_closed and event_id not in wire.settled
        ]
        if lost:
            self.problem(f"acked {lost}, and that was never sent")


class _Crash(Exception):
    """A worker crashes while it has unacked events."""


def settings_of(draw: Random, version: ServerVersion) -> PersistentSettings:
    """Draw the settings of a group, with short timeouts. The start is the default, and mostly so are links."""
    return PersistentSettings(
        **({} if draw.random() < 0.7 else {"resolve_link_tos": False}),
        message_timeout=draw.choice((1.0, 3.0, 8.0)),
        max_retry_count=draw.choice((1, 10, 500)),
        read_batch_size=draw.choice((1, 5)),
        buffer_size=draw.choice((6, 20, 500)),
        checkpoint_after_time=draw.choice((0.5, 2.0)),
        checkpoint_min_count=draw.choice((1, 3, 5)),
        checkpoint_max_count=draw.choice((5, 1000)),
        named_consumer_strategy=ConsumerStrategy(draw.choice(sorted(version.strategies))),
    )
