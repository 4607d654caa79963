"""A cluster keeps its guarantees while random nodes are killed, paused and isolated, and masters resign."""

from contextlib import suppress
from random import Random
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from tests.embedded.cluster.clustering import connect_with_heartbeats, settle, small_cluster
from tests.embedded.raw_client import append, new_events, read_stream
from tests.simulation.determinism import run_deterministically
from trio_extreme.embedded.storage.records import LogPosition
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

SECONDS = 45.0
STREAM = "people"


class Clients:
    """Clients that remember every answer."""

    def __init__(self, cluster, random):
        self._cluster = cluster
        self._random = random
        #: Ids of events, each with the number that it was acknowledged with.
        self.acknowledged = {}
        #: The ids that readers saw, by event number.
        self.seen = {}

    async def repeat(self, request):
        while True:
            node = self._random.choice(self._cluster.nodes)
            with trio.move_on_after(self._random.uniform(0.01, 6)), suppress(trio.BrokenResourceError):
                try:
                    raw = await connect_with_heartbeats(node)
                except ConnectionRefusedError:
                    await trio.sleep(0.05)
                    continue
                async with raw.stream:
                    for _ in range(self._random.randint(1, 20)):
                        await request(raw)

    async def append(self, raw):
        (event,) = new_events(1)
        request = append(STREAM, [event])
        request.require_master = self._random.random() < 0.5
        reply = await raw.ask(Command.WRITE_EVENTS, request)
        if reply is not None and reply.command == Command.WRITE_EVENTS_COMPLETED and not reply.message.result:
            self.acknowledged[event.event_id] = reply.message.first_event_number
        await trio.sleep(self._random.uniform(0, 0.2))

    async def read(self, raw):
        start = self._random.randint(0, max(self.seen, default=0))
        reply = await raw.ask(Command.READ_STREAM_EVENTS_FORWARD, read_stream(STREAM, start))
        if reply is not None and isinstance(reply.message, schema.ReadStreamEventsCompleted):
            for indexed in reply.message.events:
                number, event_id = indexed.event.event_number, indexed.event.event_id
                assert self.seen.setdefault(number, event_id) == event_id, f"{number} was another one before"
        await trio.sleep(self._random.uniform(0, 0.3))


async def inject_faults(cluster, random, history):
    faults = {
        "kill": lambda node: node.faults.kill(random.uniform(0, 4)),
        "pause": lambda node: node.faults.pause(random.uniform(0, 4)),
        "restart": lambda node: node.faults.restart(),
        "lag": lambda node: cluster.lag(node, random.choice([0, random.uniform(0, 2)])),
        "isolate": cluster.isolate,
        "rejoin": cluster.rejoin,
        "resign": lambda node: cluster.master and cluster.resign(successor=node, late=random.choice([0, 1])),
    }
    while True:
        await trio.sleep(random.expovariate(0.7))
        name = random.choice(["kill", "isolate", "rejoin", "rejoin", "pause", "restart", "lag", "resign", "resign"])
        node = random.choice(cluster.nodes)
        history.append(f"{trio.current_time():.6f} {name} {node.port}")
        faults[name](node)


def simulate(seed, size, seconds):
    """Return the clients of a run, its faults, and the final log of each node."""
    random = Random(seed)
    run = SimpleNamespace(history=[])

    async def main():
        async with small_cluster(size, seed) as cluster:
            run.clients = clients = Clients(cluster, random)
            with trio.move_on_after(seconds):
                async with trio.open_nursery() as nursery:
                    for request in (clients.append, clients.append, clients.append, clients.read):
                        nursery.start_soon(clients.repeat, request)
                    nursery.start_soon(inject_faults, cluster, random, run.history)
            for node in cluster.nodes:
                node.faults.clear()
                cluster.rejoin(node)
                cluster.lag(node, 0)
            await cluster.wait_for_master()
            await settle()
            stores = [node.store for node in cluster.nodes]
            run.logs = [[record.id for record in store.storage.forward(LogPosition(0, 0), 10_000)] for store in stores]
            run.ends = {(store.log.end, store.log.last) for store in stores}

    run_deterministically(seed, MockClock(), main)
    return run


@pytest.mark.parametrize("size", [3, pytest.param(5, marks=pytest.mark.long)])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 50))])
@pytest.mark.slow
def test_nothing_that_was_acknowledged_or_seen_is_ever_lost(seed, size):
    run = simulate(seed, size, SECONDS)
    clients = run.clients
    # About 30 faults are expected, and one run may have only half as many.
    assert len(run.history) > SECONDS / 5
    assert len(clients.acknowledged) > SECONDS / 3
    assert len(run.ends) == 1
    (log, *others) = run.logs
    assert others == [log] * (size - 1)
    assert len(set(log)) == len(log)
    for numbers in (clients.acknowledged, {event_id: number for number, event_id in clients.seen.items()}):
        assert {event_id: log.index(event_id) for event_id in numbers} == numbers


def test_the_same_seed_gives_the_same_run():
    first, second = [simulate(7, 3, 5) for _ in range(2)]
    assert (first.history, first.ends) == (second.history, second.ends)
    # Event ids come from a global counter, so they differ.
    assert list(first.clients.acknowledged.values()) == list(second.clients.acknowledged.values())
