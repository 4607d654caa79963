"""The file of a node that is killed with SIGKILL during appends."""

import sqlite3
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import count
from random import Random

import pytest
import trio

from tests.embedded.storage.persisting import running_node
from trio_extreme import ANY, NO_STREAM, ConnectFailed, NewEvent, OutcomeUnknown, Settings, WriteResult, open_connection
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.slow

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


async def write_until_killed(path, number, random, batches):
    """Returns when the node is dead and all writers know that."""
    acknowledgements = count(1)
    enough = trio.Event()
    wanted = random.randint(1, 60)

    async def keep_appending(conn, stream):
        expected = ANY if stream == SHARED else NO_STREAM
        with suppress(OutcomeUnknown, ConnectFailed):
            while True:
                events = [NewEvent("written", random.randbytes(200)) for _ in range(random.randint(1, 40))]
                batches.append(batch := Batch(stream, events))
                batch.result = await conn.append(stream, events, expected=expected)
                if expected != ANY:
                    expected = batch.result.last
                if next(acknowledgements) == wanted:
                    enough.set()

    with running_node(path) as (process, port):
        async with open_connection(SETTINGS.replace(port=port)) as conn, trio.open_nursery() as nursery:
            for writer in range(WRITERS):
                name = SHARED if writer < WRITERS // 2 else f"own-{number}-{writer}"
                nursery.start_soon(keep_appending, conn, name)
            await enough.wait()
            await trio.sleep(random.uniform(0, 0.02))
            process.kill()


async def check(path, batches):
    """Compare the file with the results of the appends."""
    async with open_node(port=None, path=path) as node, open_connection(node.settings, connect=node.connect) as conn:
        total = 0
        for stream in {batch.stream for batch in batches}:
            events = [event async for event in conn.read_stream(stream, missing_ok=True)]
            check_stream(events, [batch for batch in batches if batch.stream == stream])
            total += len(events)
        log = [event async for event in conn.read_all() if not event.is_system]
    assert [event.position for event in log] == sorted({event.position for event in log})
    assert len(log) == len({event.id for event in log}) == total


def check_stream(events, batches):
    assert [event.number for event in events] == list(range(len(events)))
    ids = [event.id for event in events]
    numbers = {event_id: number for number, event_id in enumerate(ids)}
    found = 0
    for batch in batches:
        wanted = [event.id for event in batch.events]
        first = numbers.get(wanted[0])
        if batch.result is not None:
            assert (first, first is not None and first + len(wanted) - 1) == (batch.result.first, batch.result.last)
        if first is None:
            # Not even a part of it.
            assert not numbers.keys() & set(wanted)
        else:
            assert ids[first : first + len(wanted)] == wanted
            found += len(wanted)
    # No duplicates and no extra events.
    assert found == len(ids) == len(numbers)


async def kill_again_and_again(path, times, seed):
    """Use one file, so that each process has to recover from the previous kill."""
    random = Random(seed)
    batches = []
    for number in range(times):
        await write_until_killed(path, number, random, batches)
        await check(path, batches)
    return batches


async def test_a_kill_loses_no_acknowledged_append_and_tears_none(path):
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
