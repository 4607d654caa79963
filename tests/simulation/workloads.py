"""The base of all workloads: their connection, pauses, cancellations and events."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from random import Random
from typing import NamedTuple
from uuid import UUID

import trio

from tests.simulation.client import REFUSALS, TRANSIENT_ERRORS, Client
from tests.simulation.oracle import Oracle
from trio_extreme import NewEvent
from trio_extreme.embedded import Node

_SIZES = (0, 10, 10, 10, 100, 100, 3000, 30_000)
"""Bytes of an event's data."""

_COUNTS = (0, 1, 1, 1, 1, 2, 3, 7)
"""Events of an append."""


class Context(NamedTuple):
    """The parts of the run that a workload uses."""

    client: Client
    #: All clients that stay connected until the end.
    clients: Sequence[Client]
    random: Random
    #: For tasks that outlive a call by some turns.
    nursery: trio.Nursery
    node: Node
    oracle: Oracle
    calm_at: float
    #: Opens a connection for this workload alone.
    open_client: Callable[[Random], AbstractAsyncContextManager[Client]]


class Workload(ABC):
    """A task that uses a connection. The seed decides how often it pauses and cancels its calls."""

    def __init__(self, context: Context, stream: str) -> None:
        self.context = context
        self.stream = stream
        self.client = context.client
        self.random = context.random
        self._cancel_rate = context.random.choice((0.0, 0.0, 0.2, 0.5))
        self._pause = context.random.choice((0.0, 0.05, 0.5, 2.0))

    def __repr__(self) -> str:
        return f"{type(self).__name__} of {self.stream!r} by {self.client.name}"

    @property
    def is_calm(self) -> bool:
        """Return whether the calm has begun, in which no workload cancels or pauses."""
        return trio.current_time() >= self.context.calm_at

    @abstractmethod
    async def run(self) -> None:
        """Run until finished or cancelled."""

    async def pause(self) -> None:
        if self._pause and not self.is_calm:
            await trio.sleep(self.random.expovariate(1 / self._pause))

    @contextmanager
    def maybe_cancelled(self) -> Iterator[trio.CancelScope]:
        """Sometimes cancel the body: after a timeout, or after some turns of the scheduler."""
        with trio.CancelScope() as scope:
            if not self.is_calm and self.random.random() < self._cancel_rate:
                if self.random.random() < 0.5:
                    scope.deadline = trio.current_time() + self.random.uniform(0, 1)
                else:
                    self.context.nursery.start_soon(_cancel_after_turns, scope, self.random.randrange(15))
            yield scope

    def events(self, count: int | None = None) -> list[NewEvent]:
        return [self.event() for _ in range(self.random.choice(_COUNTS) if count is None else count)]

    def event(self) -> NewEvent:
        data = bytes(self.random.choice(_SIZES))
        return NewEvent("happened", data, id=self.new_id())

    def new_id(self) -> UUID:
        return UUID(int=self.random.getrandbits(128) | 1)

    def note(self, text: str) -> None:
        self.client.trace.note(self.client.name, f"{self!r}: {text}")

    def problem(self, text: str) -> None:
        self.client.trace.problem(f"{self!r} {text}")


class Repeating(Workload):
    """Repeats one step, which may fail or be cancelled."""

    tolerated: tuple[type[Exception], ...] = (*TRANSIENT_ERRORS, *REFUSALS)

    def __init__(self, context: Context, stream: str, times: int) -> None:
        super().__init__(context, stream)
        self._times = times

    @abstractmethod
    async def step(self) -> None: ...

    async def run(self) -> None:
        for _ in range(self._times):
            with suppress(*self.tolerated), self.maybe_cancelled():
                await self.step()
            await self.pause()


async def _cancel_after_turns(scope: trio.CancelScope, turns: int) -> None:
    for _ in range(turns):
        await trio.lowlevel.checkpoint()
    scope.cancel()
