"""Scavenges at any moment, and the watch for appends that would break them."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from random import Random

import trio

from tests.simulation.spying import spy
from tests.simulation.trace import Trace
from trio_extreme import ANY, NO_STREAM
from trio_extreme.embedded import Node
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE
from trio_extreme.embedded.storage.store import Store
from trio_extreme.wire import schema


async def scavenge_at_random(
    nodes: Callable[[], Sequence[Node]], rate: float, random: Random, trace: Trace, counts: Counter[str]
) -> None:
    """Start `rate` scavenges a second on average, each on one of the nodes, until this is cancelled."""
    while True:
        await trio.sleep(random.expovariate(rate))
        node = random.choice(nodes())
        if not node.faults.is_away and node._service.scavenging.begin():
            trace.note("node", f"{node.http_port} begins a scavenge")
            counts["scavenges"] += 1


@contextmanager
def watching_tombstones(trace: Trace) -> Iterator[None]:
    """Report each empty append or commit with ANY or NO_STREAM that meets a hard-deleted stream of any node.

    Only servers from 26.0.3 accept it, and fail every later scavenge. But a client cannot know which one gets it.
    """

    def check(store: Store, stream: str, expected: int, events: Sequence[object]) -> None:
        if events or store.last_number(stream) != WIDE_TOMBSTONE:
            return
        if expected in (ANY, NO_STREAM):
            trace.problem(f"an empty append to the hard-deleted {stream!r} would break a server's scavenges")
        else:
            trace.note("node", f"an empty append meets a tombstone of {store.version.short}")

    def check_commit(store: Store, transaction: int, begun: schema.TransactionStart) -> None:
        check(store, begun.event_stream_id, begun.expected_version, store.storage.transaction(transaction)[1:])

    with spy(Store, "append", check), spy(Store, "commit", check_commit):
        yield
