"""Streams that are hard-deleted while others append to them, for the days of clusters and of a proxy."""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count
from random import Random
from uuid import UUID

import trio

from tests.simulation.client import TRANSIENT_ERRORS
from tests.simulation.scavenges import scavenge_at_random
from tests.simulation.trace import Trace
from tests.support.service_user import ADMIN
from trio_extreme import ANY, NO_STREAM, Connection, InvalidTransaction, NewEvent, StreamDeleted, WrongExpectedVersion
from trio_extreme.embedded import Node


class Eraser:
    """Writes one short stream after another, and hard-deletes it, while the nodes scavenge.

    Most appends have no events, and some are transactions. `watching_tombstones` reports those that do harm.
    `nodes` returns the nodes that keep the log. If it returns others later, they need not know the earlier deletes.
    """

    def __init__(self, nodes: Callable[[], Sequence[Node]], random: Random, trace: Trace, counts: Counter[str]) -> None:
        self._nodes = nodes
        self._random = random
        self._trace = trace
        self._counts = counts
        self._doomed: set[str] = set()
        # The streams whose delete was acknowledged, each with the nodes of the time when it began.
        self._deleted: dict[str, Sequence[Node]] = {}

    async def run(self, deleting: Connection, appending: Connection, *, pause: float, over_tcp: bool) -> None:
        """Run until cancelled, with up to `pause` seconds between two steps."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(scavenge_at_random, self._nodes, 0.5 / pause, self._random, self._trace, self._counts)
            for number in count():
                stream = f"erased-{number}"
                async with trio.open_nursery() as both:
                    both.start_soon(self._delete, deleting, stream, self._random.uniform(0, 2 * pause))
                    for _ in range(4):
                        await self._append(appending, stream, is_transaction=over_tcp and self._random.random() < 0.3)
                        await trio.sleep(self._random.uniform(0, pause))

    async def _delete(self, conn: Connection, stream: str, after: float) -> None:
        await trio.sleep(after)
        self._doomed.add(stream)
        nodes = self._nodes()
        with suppress(*TRANSIENT_ERRORS, StreamDeleted):
            await conn.delete_stream(stream, expected=ANY, hard=True, credentials=ADMIN)
            self._deleted[stream] = nodes
            self._counts["hard deletes"] += 1

    async def _append(self, conn: Connection, stream: str, *, is_transaction: bool) -> None:
        random, deleted_on = self._random, self._deleted.get(stream)
        events = [NewEvent("happened", id=UUID(int=random.getrandbits(128))) for _ in range(random.choice((0, 0, 2)))]
        expected = random.choice((ANY, ANY, NO_STREAM))
        try:
            if is_transaction:
                self._counts["transactions"] += 1
                async with conn.transaction(stream, expected=expected) as transaction:
                    await transaction.write(events)
            else:
                await conn.append(stream, events, expected=expected)
        except StreamDeleted:
            self._counts["refused by tombstones"] += 1
            if stream not in self._doomed:
                self._trace.problem(f"{stream!r} is said to be deleted, and nobody has deleted it")
        except (*TRANSIENT_ERRORS, InvalidTransaction, WrongExpectedVersion) as error:
            self._trace.note("eraser", f"{len(events)} events to {stream!r}: {type(error).__name__}")
        else:
            if deleted_on == self._nodes():
                self._trace.problem(f"{len(events)} events were appended to {stream!r} after its hard delete")
