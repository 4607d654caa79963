"""The file of a node that is killed with SIGKILL during appends."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import count
from random import Random

import pytest
import trio

from tests.embedded.storage.persisting import running_node
from trio_extreme import ANY, NO_STREAM, ConnectFailed, NewEvent, OutcomeUnknown, Settings, WriteResult, open_connection
from trio_extreme.embedded import open_node

SETTINGS = Settings(
    username="admin",
    password="changeit",
    connect_timeout=1,
    first_attempts=1,
    max_attempts=1,
    reconnect_delay=0.01,
    max_reconnect_delay=0.01,
)
"""Reconnecting fails at once, so appends with an unknown outcome are not retried."""
SHARED = "shared"
WRITERS = 12


@dataclass
class Batch:
    """One append. `result` is None if its outcome is unknown."""

    stream: str
    events: Sequence[NewEvent]
    result: WriteResult | None = None


class Writer:
    """Appends one batch after another, to a stream of its own with numbers, or to one that all share with ANY."""

    def __init__(self, name, random, batches, acknowledged):
        self._stream = name
        self._random = random
        self._batches = batches
        self._acknowledged = acknowledged

    async def run(self, conn):
        expected = ANY if self._stream == SHARED else NO_STREAM
        while True:
            events = [NewEvent("written", self._random.randbytes(200)) for _ in range(self._random.randint(1, 40))]
            batch = Batch(self._stream, events)
            self._batches.append(batch)
            try:
                batch.result = await conn.append(self._stream, events, expected=expected)
            except (OutcomeUnknown, ConnectFailed):
                return
            if expected != ANY:
                expected = batch.result.last
            self._acknowledged()


async def write_until_killed(path, number, random, batches):
    """Returns when the node is dead and all writers know that."""
    acknowledgements = count(1)
    enough = trio.Event()
    wanted = random.randint(1, 60)

    def acknowledged():
        if next(acknowledgements) == wanted:
            enough.set()

    with running_node(path) as (process, port):
        async with open_connection(SETTINGS.replace(port=port)) as conn, trio.open_nursery() as nursery:
            for writer in range(WRITERS):
                name = SHARED if writer < WRITERS // 2 else f"own-{number}-{writer}"
                nursery.start_soon(Writer(name, random, batches, acknowledged).run, conn)
            await enough.wait()
            await trio.sleep(random.uniform(0, 0.02))
            process.kill()


async def check(path, batches):
    """Compare the file with the results of the appends, and return the number of events."""
    by_stream = {}
    for batch in batches:
        by_stream.setdefault(batch.stream, []).append(batch)
    async with open_node(port=None, path=path) as node, open_connection(node.settings, connect=node.connect) as conn:
        total = 0
        for stream, written in by_stream.items():
            events = [event async for event in conn.read_stream(stream, missing_ok=True)]
            check_stream(events, written)
            total += len(events)
        log = [event async for event in conn.read_all() if not event.is_system]
    places = [event.position for event in log]
    assert places == sorted(set(places))
    assert len(log) == len({event.id for event in log}) == total
    return total


def check_stream(events, batches):
    assert [event.number for event in events] == list(range(len(events)))
    ids = [event.id for event in events]
    places = {event_id: number for number, event_id in enumerate(ids)}
    found = 0
    for batch in batches:
        wanted = [event.id for event in batch.events]
        first = places.get(wanted[0])
        if batch.result is not None:
            assert (first, first is not None and first + len(wanted) - 1) == (batch.result.first, batch.result.last)
        if first is None:
            # Not even a part of it.
            assert not places.keys() & set(wanted)
        else:
            assert ids[first : first + len(wanted)] == wanted
            found += len(wanted)
    # No duplicates and no extra events.
    assert found == len(ids) == len(places)


async def kill_again_and_again(path, times, seed):
    """Use one file, so that each process has to recover from the previous kill."""
    random = Random(seed)
    batches = []
    for number in range(times):
        await write_until_killed(path, number, random, batches)
        await check(path, batches)
    return batches


async def test_what_was_acknowledged_is_there_and_no_batch_is_torn(tmp_path):
    path = tmp_path / "node.db"
    batches = await kill_again_and_again(path, 2, seed=1)
    # Make sure that some appends succeeded and some were interrupted.
    acknowledged = [batch for batch in batches if batch.result is not None]
    assert len(acknowledged) > 5
    assert len(batches) - len(acknowledged) == 2 * WRITERS
    with closing(sqlite3.connect(path)) as db:
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


@pytest.mark.long
async def test_a_hundred_kills(tmp_path):
    for number in range(10):
        await kill_again_and_again(tmp_path / f"{number}.db", 10, seed=100 + number)
