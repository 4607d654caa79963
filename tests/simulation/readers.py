"""Workloads that read, and compare each answer with the store at once."""

from __future__ import annotations

from contextlib import nullcontext

import trio

from tests.simulation.client import TRANSIENT_ERRORS
from tests.simulation.filters import FilterCase
from tests.simulation.oracle import Oracle, Stored
from tests.simulation.workloads import Context, Repeating, Workload
from trio_extreme.model.notices import Change, Closed, Connected, Lost, Reconnecting
from trio_extreme.model.values import ALL

_MAY_FOLLOW: dict[type[Change], tuple[type[Change], ...]] = {
    Connected: (Lost, Closed),
    Lost: (Reconnecting, Closed),
    Reconnecting: (Reconnecting, Connected, Closed),
    Closed: (),
}


class Poller(Repeating):
    """Always lets some time pass between its steps."""

    async def pause(self) -> None:
        await super().pause()
        await trio.sleep(0.1)


class Reader(Poller):
    """Reads a stream or the log in either direction, perhaps with a filter. The stream never loses events."""

    def __init__(self, context: Context, source: str, times: int, choice: FilterCase | None = None) -> None:
        super().__init__(context, source, times)
        self._oracle = Oracle(context.store)
        self._choice = choice

    def _stored(self) -> list[Stored]:
        return self._oracle.matching(self._choice.matches) if self._choice else self._oracle.stored(self.stream)

    async def step(self) -> None:
        """Check that a read returns all older events, in order and without a gap."""
        backwards, ahead = self.random.random() < 0.3, self.random.random() < 0.3
        before = set(self._stored()) & set(self._oracle.durable(self.stream))
        options = {"backwards": backwards, "page_size": self.random.choice((1, 3, 500))}
        if self.stream == ALL:
            reader = self.client.conn.read_all(filter=self._choice and self._choice.filter, **options)
        else:
            reader = self.client.conn.read_stream(self.stream, **options)
        async with reader if ahead else nullcontext():
            read = [(event.checkpoint, event.id.bytes_le) async for event in reader]
        if backwards:
            read.reverse()
        after = self._stored()
        if len(read) < len(before) or read != [(event.offset, event.id) for event in after[: len(read)]]:
            self.problem(f"read {len(read)} of {len(before)} to {len(after)} events, or wrong ones")


class Pinger(Poller):
    """Pings, and asks for the last event number."""

    tolerated = TRANSIENT_ERRORS

    async def step(self) -> None:
        if self.random.random() < 0.5:
            await self.client.ping()
            return
        before = len(Oracle(self.context.store).durable(self.stream))
        last = await self.client.last_number(self.stream)
        if not before - 1 <= (-1 if last is None else last) < len(self.context.store.records(self.stream)):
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
