"""Workloads that read, and compare each answer with the store at once."""

from __future__ import annotations

from contextlib import nullcontext

import trio

from tests.simulation.choices import Choice
from tests.simulation.client import BAD_LUCK
from tests.simulation.truth import Fact, Truth
from tests.simulation.workloads import Repeating, Stage, Workload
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

    def __init__(self, stage: Stage, source: str, times: int, choice: Choice | None = None) -> None:
        super().__init__(stage, source, times)
        self._truth = Truth(stage.store)
        self._choice = choice

    def _facts(self) -> list[Fact]:
        return self._truth.chosen(self._choice.chooses) if self._choice else self._truth.facts(self.stream)

    async def step(self) -> None:
        """Check that a read returns all older events, in order and without a gap."""
        backwards, ahead = self.random.random() < 0.3, self.random.random() < 0.3
        before = set(self._facts()) & set(self._truth.sure_facts(self.stream))
        options = {"backwards": backwards, "page_size": self.random.choice((1, 3, 500))}
        if self.stream == ALL:
            reader = self.client.conn.read_all(filter=self._choice and self._choice.filter, **options)
        else:
            reader = self.client.conn.read_stream(self.stream, **options)
        async with reader if ahead else nullcontext():
            read = [(event.checkpoint, event.id.bytes_le) async for event in reader]
        if backwards:
            read.reverse()
        after = self._facts()
        if len(read) < len(before) or read != [(fact.place, fact.id) for fact in after[: len(read)]]:
            self.problem(f"read {len(read)} of {len(before)} to {len(after)} events, or wrong ones")


class Pinger(Poller):
    """Asks for a sign of life, and for single events and numbers."""

    tolerated = BAD_LUCK

    async def step(self) -> None:
        if self.random.random() < 0.5:
            await self.client.ping()
            return
        before = len(Truth(self.stage.store).sure_facts(self.stream))
        last = await self.client.last_number(self.stream)
        if not before - 1 <= (-1 if last is None else last) < len(self.stage.store.records(self.stream)):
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
