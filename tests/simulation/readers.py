"""Workloads that read, and compare each answer with the store at once."""

from contextlib import nullcontext
from math import inf

import trio

from tests.simulation.client import TRANSIENT_ERRORS
from tests.simulation.filters import FilterCase
from tests.simulation.oracle import Offset, Stored
from tests.simulation.workloads import Context, Repeating, Workload
from trio_extreme.model.notices import Change, Closed, Connected, Lost, Reconnecting
from trio_extreme.model.values import ALL

_MAY_FOLLOW: dict[type[Change], tuple[type[Change], ...]] = {
    Connected: (Lost, Closed),
    Lost: (Reconnecting, Closed),
    Reconnecting: (Reconnecting, Connected, Closed),
    Closed: (),
}
_SEARCH = 100.0
"""Seconds after which a user cancels a filtered read over gRPC. The library takes any silence for a long search."""


class Poller(Repeating):
    """Always lets some time pass between its steps."""

    async def pause(self) -> None:
        await super().pause()
        await trio.sleep(0.1)


class Reader(Poller):
    """Reads a stream that never loses events, or the log from any event on, in either direction."""

    def __init__(self, context: Context, source: str, times: int, choice: FilterCase | None = None) -> None:
        super().__init__(context, source, times)
        self._oracle = context.oracle
        self._choice = choice

    def _stored(self) -> list[Stored]:
        return self._oracle.matching(self._choice.matches) if self._choice else self._oracle.stored(self.stream)

    async def step(self) -> None:
        """Check that a read returns all older events in order, and leaves out only scavenged ones."""
        backwards, ahead = self.random.random() < 0.4, self.random.random() < 0.3
        end = self._oracle.next_durable_offset(self.stream)
        options = {"backwards": backwards, "page_size": self.random.choice((1, 3, 500))}
        start = self._choose_start(end)
        if start is not None:
            options["start"] = start
        if self.stream == ALL:
            reader = self.client.conn.read_all(filter=self._choice and self._choice.filter, **options)
        else:
            reader = self.client.conn.read_stream(self.stream, **options)
        began = trio.current_time()
        with trio.move_on_after(_SEARCH if self._choice and self.client.settings.grpc else inf) as patience:
            async with reader if ahead else nullcontext():
                read = [(event.checkpoint, event.id.bytes_le) async for event in reader]
        if patience.cancelled_caught:
            self._check_page_was_dropped(began)
            return
        if backwards:
            read.reverse()
        stored = [event for event in self._stored() if start is None or (event.offset < start) == backwards]
        if backwards and self.stream == ALL:
            self._note_transactions(stored, start)
        offsets = {offset for offset, _ in read}
        end = max(end, read[-1][0]) if read else end
        due = [one for one in stored if one.offset in offsets or (one.offset < end and one.scavenged_at is None)]
        if read != [(event.offset, event.id) for event in due]:
            missing = [event.offset for event in due if event.offset not in offsets]
            self.problem(f"read {len(read)} of {len(due)} events with {options}, or wrong ones; missing: {missing[:5]}")

    def _check_page_was_dropped(self, since: float) -> None:
        faults = [fault for fault in self.context.node.faults.history if fault.time >= since]
        if not any(fault.name == "drop_reply" and "hit: READ_ALL_EVENTS" in fault.details for fault in faults):
            self.problem("hangs in a search, although the node has dropped no page")

    def _choose_start(self, end: Offset) -> Offset | None:
        """Return None, or the position of an event, which is often one of a transaction."""
        if self.stream != ALL or self.random.random() < 0.5:
            return None
        positions = [event.offset for event in self._stored() if event.offset < end]
        inside = [position for position in positions if position.commit != position.prepare]
        return self.random.choice(self.random.choice((positions, inside)) or [None])

    def _note_transactions(self, stored: list[Stored], start: Offset | None) -> None:
        commits = [event.offset.commit for event in stored]
        if start is not None and start.commit in commits:
            self.note("has read backwards from inside a transaction")
        if len(set(commits)) < len(commits):
            self.note("has read backwards through a transaction")


class SlowReader(Reader):
    """Spreads its reads over the storm, so that they also meet late writes and scavenges."""

    async def pause(self) -> None:
        await trio.sleep(0.1 if self.is_calm else self.random.uniform(0, 2 * self.context.calm_at / self._times))


class Pinger(Poller):
    """Pings, and asks for the last event number."""

    tolerated = TRANSIENT_ERRORS

    async def step(self) -> None:
        if self.random.random() < 0.5:
            await self.client.ping()
            return
        before = len(self.context.oracle.durable(self.stream))
        last = await self.client.last_number(self.stream)
        if not before - 1 <= (-1 if last is None else last) < len(self.context.oracle.records(self.stream)):
            self.problem(f"was told that the last number is {last}")


class Watcher(Workload):
    """Watches `conn.changes()`: each change follows from the one before."""

    async def run(self) -> None:
        before: Change | None = None
        async for change in self.client.conn.changes():
            if before is not None and type(change) not in _MAY_FOLLOW[type(before)]:
                self.client.trace.problem(f"{self.client.name}: {change} follows {before}")
            self.client.trace.note(self.client.name, f"change: {change}")
            before = change
