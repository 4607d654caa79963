"""Makes the node leave out events of a scavenged log over gRPC more often, and notes in the trace when it does."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Any
from unittest.mock import patch

import trio

from tests.simulation.filters import BRIEF_STREAM
from tests.simulation.spying import spy
from tests.simulation.trace import Trace
from tests.support.scavenged import before_reads
from trio_extreme.embedded import Node
from trio_extreme.embedded.grpc import indexes
from trio_extreme.embedded.grpc.reading import _Reader
from trio_extreme.embedded.storage.log import position_of
from trio_extreme.embedded.storage.records import LogPosition, Record
from trio_extreme.embedded.storage.store import Store

_BATCH = 3
"""Scavenged events in a row at which an index ends. A day is too short for the servers' 2,000."""


def delay_subscriptions(node: Node, random: Random, calm_at: float) -> None:
    """Until the calm, serve a subscription to the log late if a scavenge is likely to remove its start meanwhile."""

    storage = node.store.storage

    async def delay(options: Any) -> None:
        start = LogPosition(options.all.position.commit_position, options.all.position.prepare_position)
        is_brief = any(one.stream == BRIEF_STREAM and position_of(one) == start for one in storage.forward(start, 1))
        if options.HasField("subscription") and is_brief:
            await trio.sleep_until(min(calm_at, trio.current_time() + random.uniform(0, 5)))

    before_reads(node, delay)


@contextmanager
def watching_scavenged_reads(trace: Trace) -> Iterator[None]:
    """Note subscriptions to the log that lose their first event, and reads of an index that end too early."""
    read_batch = indexes._read_batch

    def note_start(reader: _Reader) -> None:
        start, store = reader._start_position(), reader._store
        first = store.storage.forward(start, 1)
        if store.version.drops_first_of_log and start.commit and first and position_of(first[0]) != start:
            kind = "without" if reader._matches is None else "with"
            trace.note("node", f"a subscription {kind} a filter starts at the scavenged {start}")

    def note_cut(
        store: Store, start: LogPosition, size: int, matches: Callable[[Record], bool], *, backward: bool
    ) -> list[Record]:
        records = read_batch(store, start, size, matches, backward=backward)
        if not records and size == _BATCH and any(map(matches, indexes._events_from(store, start, backward=backward))):
            trace.note("node", f"an index is cut {'backwards' if backward else 'forwards'} at {start}")
        return records

    with (
        spy(_Reader, "_follow_log", note_start),
        patch.object(indexes, "_read_batch", note_cut),
        patch.object(indexes, "_BATCH", _BATCH),
        patch("trio_extreme.grpc.indexes.BATCH", _BATCH),
    ):
        yield
