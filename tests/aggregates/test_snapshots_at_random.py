"""One random script runs with snapshots and without, and all its results must be equal.

The script has commands for one stream and for two, retries up to the edge of the window, conflicts, lost responses,
cancellations, restarts, new versions, truncation, deletion and restores.
"""

import json
from contextlib import AsyncExitStack
from dataclasses import dataclass
from random import Random

import pytest
import trio

from trio_extreme import ANY, Aggregates, EventTypes, NewEvent, Snapshots, TrioExtremeError, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.messages import Command

EVERY = 5
STEPS = 120
WEIGHTS = {
    "send": 30,
    "retry": 20,
    "conflict": 6,
    "lose_response": 5,
    "cancel": 8,
    "load": 8,
    "restart": 8,
    "truncate": 1,
    "undo_truncation": 6,
    "delete": 1,
    "restore": 2,
}


@dataclass
class Added:
    amount: int


class Script:
    """Each method in `WEIGHTS` is one step, and returns what a program would see."""

    def __init__(self, seed, version, stack, *, has_snapshots):
        self._random = Random(seed)
        self._version = version
        self._stack = stack
        self._has_snapshots = has_snapshots
        self._streams = ["a", "b"]
        self._step = 0
        self.applied = 0

    async def play(self):
        await self._start_server()
        results = []
        for self._step in range(STEPS):
            (action,) = self._random.choices(list(WEIGHTS), list(WEIGHTS.values()))
            self._random.shuffle(self._streams)
            try:
                results.append((self._step, action, await getattr(self, action)()))
            except TrioExtremeError as error:
                results.append((self._step, action, type(error)))
            self._node.faults.clear()
        return results

    async def _start_server(self):
        # The clock stands still, so only ids tell a restored stream from the lost one.
        self._node = await self._stack.enter_async_context(open_node(port=None, version=self._version, now=lambda: 1e9))
        self._conn = await self._stack.enter_async_context(
            open_connection(self._node.settings, connect=self._node.connect)
        )
        self._replicas = [self._start_replica(version) for version in (1, 1, 2)]

    def _start_replica(self, version, cache_size=None):
        def evolve(state, event):
            self.applied += 1
            return [(31 * sum(state) + event.amount + version) % 9973]

        return Aggregates(
            self._conn,
            EventTypes(Added),
            initial=list,
            evolve=evolve,
            cache_size=self._random.choice([0, 12, 1000]) if cache_size is None else cache_size,
            snapshots=Snapshots("list", list[int], version=version, every=EVERY) if self._has_snapshots else None,
        )

    async def _read(self, stream):
        return [event async for event in self._conn.read_stream(stream, missing_ok=True)]

    def _command(self, id, rivals=()):
        """Return a function that sends one command, which meets a conflict for each number of events in `rivals`."""
        one, other = self._random.choices(self._replicas, k=2)
        sizes = self._random.choices([0, 1, 1, 2, 3, 7], k=2)
        events = [[Added(self._step)] * size for size in sizes]
        is_for_two = self._version == "26.1" and self._random.random() < 0.4
        rivals = list(rivals)

        async def function(*states):
            if rivals:
                rival = [Added(7)] * rivals.pop()
                await self._start_replica(1, 0).decide(self._streams[len(states) - 1], lambda _: rival)
            return events if is_for_two else events[0]

        async def send():
            options = {"id": id, "metadata": {"id": id}}
            if is_for_two:
                return await one.decide_with(self._streams[0], [(other, self._streams[1])], function, **options)
            return [await one.decide(self._streams[0], function, **options)]

        return send

    async def send(self, id=None, rivals=()):
        results = await self._command(id or self._random.choice([None, str(self._step)]), rivals)()
        return [(*describe(each), each.is_repeat) for each in results]

    async def retry(self):
        window = (await self._read(self._streams[0]))[-EVERY:]
        # Half of the retries are for the oldest event that must be recognised.
        event = self._random.choice(window + window[:1] * EVERY) if window else None
        return await self.send(json.loads(event.metadata)["id"] if event and event.metadata else None)

    async def conflict(self):
        return await self.send(rivals=[3, 6])

    async def lose_response(self):
        self._node.faults.drop_reply(self._random.choice([None, Command.WRITE_EVENTS]), kill=True)
        return await self.send()

    async def cancel(self):
        send = self._command(str(self._step))
        with self._node.faults.delay(0.01), trio.move_on_after(self._random.random() / 6):
            await send()
        await trio.sleep(1)
        # Snapshots change the timing, and so whether the first attempt was stored.
        return list(map(describe, await send()))

    async def load(self):
        replica = self._random.choice(self._replicas)
        return await replica.load(self._streams[0], as_of=self._random.choice([None, None, 3]))

    async def restart(self):
        self._replicas[self._random.randrange(3)] = self._start_replica(self._random.randrange(1, 4))

    async def truncate(self):
        await self._conn.update_metadata(self._streams[0], truncate_before=self._random.randrange(9))

    async def undo_truncation(self):
        for stream in self._streams:
            await self._conn.update_metadata(stream, truncate_before=None)

    async def delete(self):
        stream = self._streams[0]
        self._streams[0] = f"new-{self._step}"
        await self._conn.delete_stream(stream, expected=ANY, hard=self._random.random() < 0.5)
        return await self._random.choice(self._replicas).load(stream)

    async def restore(self):
        """Lose the last events but not their snapshots, which is the worst case."""
        saved = []
        for stream in self._streams:
            events = await self._read(stream)
            saved += events[: max(0, len(events) - self._random.randrange(15))]
            saved += await self._read(f"trio_extreme_snapshot-{stream}")
        await self._start_server()
        for each in saved:
            await self._conn.append(
                each.stream, NewEvent(each.type, each.data, each.metadata, id=each.id, is_json=True)
            )


def describe(result):
    return result.state, result.number, result.first, result.last, result.events


@pytest.mark.slow
@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 8))])
async def test_a_script_has_the_same_results_with_and_without_snapshots(autojump_clock, seed, version):
    async with AsyncExitStack() as stack:
        plain = Script(seed, version, stack, has_snapshots=False)
        with_snapshots = Script(seed, version, stack, has_snapshots=True)
        assert await with_snapshots.play() == await plain.play()
    assert with_snapshots.applied < plain.applied
