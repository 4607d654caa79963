"""The workloads of a run: some end by themselves, others last.

Each workload has a random source of its own, also for whether it takes part at all. So a new workload does not change
the others.
"""

from collections.abc import Iterator, Sequence
from random import Random
from typing import NamedTuple, Protocol

from tests.simulation.consumers import Consumer
from tests.simulation.determinism import random_source
from tests.simulation.filters import BRIEF, BRIEF_BY_INDEX, BRIEF_STREAM, FILTERS, FilterCase
from tests.simulation.group_consumers import Team, Worker, settings_of
from tests.simulation.readers import Pinger, Reader, SlowReader
from tests.simulation.subscribers import Absent, CatchUp, Filtered, Live, Restless
from tests.simulation.workloads import Context, Workload
from tests.simulation.writers import (
    Churner,
    ConcurrentAppends,
    Contender,
    EmptyAppender,
    HardDeleter,
    Lease,
    Linker,
    Pipeline,
    ShortConnection,
    SoftDeleter,
    SoleWriter,
    TransactionWriter,
    Truncator,
)
from trio_extreme.embedded.versions import ServerVersion
from trio_extreme.model.values import ALL


class Workloads(NamedTuple):
    writers: list[Workload]
    consumers: list[Consumer]
    teams: list[Team]
    workers: list[Worker]


class MakeContext(Protocol):
    def __call__(self, random: Random, *, over_tcp: bool) -> Context: ...


def select_workloads(seed: int, version: ServerVersion, context: MakeContext, *, scavenges: bool) -> Workloads:
    """Select the workloads of a seed, each with its own random source."""
    selection = _Selection(seed, version, context)
    streams = [stream for stream, likelihood in _STREAMS.items() if selection.draw(stream).random() < likelihood]
    if not version.has_tcp and "books" in streams:
        # It is written in explicit transactions, which gRPC does not have.
        streams.remove("books")
    writers = [writer for stream in streams for writer in selection.writers(stream)]
    writers += selection.leases()
    consumers = list(selection.consumers(streams))
    if selection.draw("filters").random() < 0.3:
        consumers += selection.filtered()
        writers.append(selection.filtered_reader())
    if scavenges:
        writers += selection.churners()
        consumers += selection.absent_consumers()
    teams = list(selection.teams(streams))
    workers = [worker for _, members in teams for worker in members]
    return Workloads([*writers, *selection.readers()], consumers, [team for team, _ in teams], workers)


_STREAMS = {
    "sole": 1.0,
    "shared": 1.0,
    "reborn": 0.7,
    "pipe": 0.4,
    "doomed": 0.3,
    "trimmed": 0.3,
    "links": 0.4,
    "books": 0.5,
}
"""The probability that a stream has writers."""

_BOOKKEEPER = "bookkeeper"
"""The role that writes explicit transactions, and so needs TCP."""


class _Selection:
    """The choices of one seed."""

    def __init__(self, seed: int, version: ServerVersion, context: MakeContext) -> None:
        self._seed = seed
        self._version = version
        self._context = context

    def draw(self, role: str) -> Random:
        """Return the random source of a role."""
        return random_source(self._seed, role, of="cast")

    def _context_of(self, role: str, number: int = 0) -> Context:
        return self._context(random_source(self._seed, f"{role} {number}", of="workload"), over_tcp=role == _BOOKKEEPER)

    def _contexts(self, role: str, numbers: Sequence[int]) -> Iterator[tuple[Context, Random]]:
        """Yield a context and a random source for each instance of a role. Their count is drawn from `numbers`."""
        for number in range(self.draw(f"{role}s").choice(numbers)):
            yield self._context_of(role, number), self.draw(f"{role} {number}")

    def writers(self, stream: str) -> list[Workload]:
        """Return the workloads that write to a stream."""
        found: list[Workload] = []
        if stream in ("shared", "doomed", "trimmed"):
            found += self._contenders(stream)
        if stream == "sole":
            found.append(SoleWriter(self._context_of("sole writer"), stream, self.draw("sole writer").randint(3, 20)))
        elif stream == "shared":
            found += [
                ConcurrentAppends(context, stream, draw.randint(2, 40))
                for context, draw in self._contexts("crowd", (0, 0, 1))
            ]
            found += [ShortConnection(context, stream) for context, _ in self._contexts("visitor", (0, 0, 1, 2))]
        elif stream == "reborn":
            found += self._soft_deleters(stream, (1, 2, 3, 4))
        elif stream == "pipe":
            found.append(Pipeline(self._context_of("pipeline"), stream))
        elif stream == "doomed":
            found.append(HardDeleter(self._context_of("undertaker"), stream))
            found.append(EmptyAppender(self._context_of("mourner"), stream, 6))
        elif stream == "trimmed":
            found.append(Truncator(self._context_of("trimmer"), stream))
        elif stream == "links":
            found.append(Linker(self._context_of("linker"), stream, 15))
        else:
            found += self._transaction_writers(stream)
        return found

    def _contenders(self, stream: str) -> Iterator[Workload]:
        for context, draw in self._contexts(f"contender {stream}", (1, 2, 3) if stream == "shared" else (1,)):
            yield Contender(context, stream, draw.randint(3, 15))

    def _soft_deleters(self, stream: str, numbers: Sequence[int]) -> Iterator[Workload]:
        for context, draw in self._contexts(f"rebirth {stream}", numbers):
            yield SoftDeleter(context, stream, draw.randint(3, 15))

    def _transaction_writers(self, stream: str) -> Iterator[Workload]:
        for context, draw in self._contexts(_BOOKKEEPER, (1, 2, 3)):
            yield TransactionWriter(context, stream, draw.randint(3, 10))
        yield from self._soft_deleters(stream, (0, 1))
        for context, _ in self._contexts("auditor", (0, 1)):
            yield SlowReader(context, ALL, 4)

    def leases(self) -> Iterator[Workload]:
        for context, _ in self._contexts("lease", (0, 0, 0, 1)):
            yield Lease(context, "lease")

    def readers(self) -> Iterator[Workload]:
        """Return the workloads that repeat a request."""
        for context, draw in self._contexts("reader", (0, 1, 1)):
            yield Reader(context, draw.choice(("sole", "shared", ALL)), 10)
        for context, _ in self._contexts("pinger", (0, 1)):
            yield Pinger(context, "shared", 10)

    def consumers(self, streams: Sequence[str]) -> Iterator[Consumer]:
        """Return the workloads that follow one of these streams, or the log."""
        for context, draw in self._contexts("consumer", range(2, 8)):
            kind = draw.choice((CatchUp, CatchUp, CatchUp, Live, Live))
            yield kind(context, draw.choice((*streams, "sole", ALL)))

    def filtered(self) -> Iterator[Consumer]:
        """Return the workloads that follow the log with a filter."""
        for context, draw in self._contexts("filtered", (1, 2, 3)):
            yield Filtered(context, draw.choice(FILTERS))

    def teams(self, streams: Sequence[str]) -> Iterator[tuple[Team, list[Worker]]]:
        """Return the consumers of a group on a stream that is never deleted."""
        for stream in ("sole", "shared", "links"):
            draw = self.draw(f"team of {stream}")
            if stream in streams and draw.random() < 0.3:
                team = Team(stream, settings_of(draw, self._version))
                yield team, [Worker(context, team) for context, _ in self._contexts(f"worker {stream}", (1, 2, 3, 4))]

    def churners(self) -> Iterator[Workload]:
        """Return a writer of events that scavenges remove, and perhaps a reader of them."""
        yield Churner(self._context_of("churner"), BRIEF_STREAM)
        for context, _ in self._contexts("brief reader", (0, 1)):
            yield SlowReader(context, ALL, 6, self._brief)

    def absent_consumers(self) -> Iterator[Consumer]:
        """Return consumers of the log that often resume at a scavenged event."""
        for context, _ in self._contexts("restless", (0, 1, 1)):
            yield Restless(context)
        for context, _ in self._contexts("absentee", (0, 1, 1)):
            yield Absent(context, self._brief)

    @property
    def _brief(self) -> FilterCase:
        return BRIEF_BY_INDEX if self._version.has_indexes and self.draw("index").random() < 0.7 else BRIEF

    def filtered_reader(self) -> Workload:
        return Reader(self._context_of("filtered reader"), ALL, 5, self.draw("filtered reader").choice(FILTERS))
