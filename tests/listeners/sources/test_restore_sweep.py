"""A seeded sample of restores. In each, a second set of servers, with a prefix of the log, takes over the addresses."""

from contextlib import AsyncExitStack
from itertools import product
from random import Random
from typing import NamedTuple
from unittest.mock import patch
from uuid import NAMESPACE_OID, uuid5

import pytest
import trio
import trio.testing

from tests.simulation.determinism import run_deterministically
from tests.support.service_user import SERVICE, open_service_cluster, open_service_node
from trio_extreme import (
    ALL,
    CheckpointError,
    Filter,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    Settings,
    TrioExtremeError,
    open_connection,
)

KEPT = 4
NEW = 12
VERSIONS = {"tcp": ("5.0.11", "22.10", "23.10"), "grpc": ("22.10", "23.10", "26.1")}
HARMLESS = "unnoticed, but nothing skipped"
ROUTES = ("node", "seeds", "seeds-follower", "address-leader", "address-follower", "address-follower-read")
"""How the listener connects. `address-…` is one address, such as a load balancer's, of a node with that future role."""


class Case(NamedTuple):
    protocol: str
    source: str
    route: str
    lost: int
    #: The listener starts "before" there is a leader or "after" that, or runs "through" the restore.
    when: str
    #: Seconds without a leader.
    leaderless: float = 3
    #: If nothing is lost, the listener's follower lacks the last events for this many seconds.
    lag: float = 0
    #: Seconds until the first write. With 0, the new log can pass the checkpoint before the listener sees it.
    quiet: float = 20
    version: str = "23.10"
    seed: int = 0


def settings_of(case, nodes, route):
    grpc = case.protocol == "grpc"
    common = {"username": SERVICE.login, "password": "changeit", "grpc": grpc, "tls": False, "opening_timeout": 300}
    mode = "read" if route in ("seeds-follower", "address-follower-read") else "write"
    if route.startswith("seeds"):
        return Settings(nodes=[("127.0.0.1", node.http_port) for node in nodes], mode=mode, **common)
    node = nodes[1 if "follower" in route else 0]
    return Settings(host="127.0.0.1", port=node.http_port if grpc else node.port, mode=mode, **common)


async def open_servers(stack, case):
    options = {"port": None, "version": case.version, "random": Random(case.seed)}
    if case.route == "node":
        node = await stack.enter_async_context(open_service_node(**options))
        return node, [node]
    cluster = await stack.enter_async_context(open_service_cluster(3, failover_time=case.leaderless, **options))
    cluster.resign(successor=cluster.nodes[0])
    await cluster.wait_for_master()
    return cluster, cluster.nodes


async def write(case, servers, nodes, kind, numbers):
    async with open_connection(settings_of(case, nodes, "node"), connect=servers.connect) as conn:
        for number in numbers:
            await conn.append("order-1", NewEvent(kind, b"x" * 20, id=uuid5(NAMESPACE_OID, f"{kind} {number}")))


async def restore(case, old_nodes, new, new_nodes):
    """Give the new servers the events that are kept, stop the old ones, and restart the new ones."""
    is_cluster = case.route != "node"
    await write(case, new, new_nodes, "Old", range(KEPT - 2))
    await trio.sleep(1)
    if is_cluster and case.lag:
        for follower in new_nodes[1:]:
            new.lag(follower, case.leaderless + case.lag)
    await write(case, new, new_nodes, "Old", range(KEPT - 2, KEPT))
    await trio.sleep(0.1)
    for node in old_nodes:
        node.faults.kill()
    if is_cluster:
        # This only names the next leader. The nodes then start without one.
        new.resign(successor=new_nodes[0])
    for node in new_nodes:
        node.faults.kill()
        node.faults.starting(refusing=0)
    for node in new_nodes:
        node.faults.start()


async def play(case):
    seen = []
    errors = []
    store = MemoryCheckpoints()

    async def handle(event):
        seen.append(event.type)

    async def connect(host, port):
        return await current.connect(host, port)

    async def listen(scope):
        stream = "order-1" if case.source == "stream" else ALL
        wanted = Filter.by_stream("order-") if case.source == "filter" else None
        with scope:
            try:
                async with open_connection(settings_of(case, old_nodes, case.route), connect=connect) as conn:
                    await Listener(conn, stream, handle, filter=wanted, checkpoints=store).run()
            except* TrioExtremeError as group:
                errors.append(group.exceptions[0])

    async with AsyncExitStack() as stack:
        old, old_nodes = await open_servers(stack, case)
        new, new_nodes = await open_servers(stack, case)
        nursery = await stack.enter_async_context(trio.open_nursery())
        current = old
        await write(case, old, old_nodes, "Old", range(KEPT + case.lost))
        nursery.start_soon(listen, first := trio.CancelScope())
        await trio.sleep(5)
        assert seen.count("Old") == KEPT + case.lost, (seen, errors)
        if case.when != "through":
            first.cancel()
            await trio.sleep(2)

        is_cluster = case.route != "node"
        await restore(case, old_nodes, new, new_nodes)
        current = new

        if case.when == "before":
            await trio.sleep(Random(case.seed).uniform(0, case.leaderless if is_cluster else 1))
            nursery.start_soon(listen, trio.CancelScope())
        if is_cluster:
            assert await new.wait_for_master() is new_nodes[0]
        if case.when == "after":
            await trio.sleep(8)
            nursery.start_soon(listen, trio.CancelScope())
        await trio.sleep(case.quiet)
        await write(case, new, new_nodes, "New", range(NEW))
        await trio.sleep(15 + (case.lag and case.leaderless + case.lag))
        nursery.cancel_scope.cancel()
    return judge(case, seen, errors)


def judge(case, seen, errors):
    if errors:
        if not isinstance(errors[0], CheckpointError):
            return f"error {type(errors[0]).__name__}"
        return "right" if case.lost else "false stop"
    if case.lost:
        # The record with which a leader takes office can take the place of a single lost event.
        return HARMLESS if (case.lost, seen.count("New")) == (1, NEW) else "missed"
    return "right" if (seen.count("Old"), seen.count("New")) == (KEPT, NEW) else "stalled"


def verdict(case):
    found = []

    async def main():
        found.append(await play(case))

    seeds = Random(case.seed)
    with patch("trio_extreme.engine.engine.Random", lambda: Random(seeds.random())):
        run_deterministically(case.seed, trio.testing.MockClock(), main)
    return found[0]


def draw(seed):
    """Return one case for each protocol and route. One in three loses nothing."""
    random = Random(seed)
    cases = []
    for protocol, route in product(VERSIONS, ROUTES):
        lost = random.choice((0, 1, 5))
        case = Case(
            protocol,
            random.choice(("stream", "all", "filter")),
            route,
            lost,
            when=random.choice(("before", "after", "through")),
            leaderless=random.choice((1, 3, 7, 90)),
            lag=0 if lost else random.choice((0, 4, 15)),
            quiet=random.choice((0, 20)),
            version=random.choice(VERSIONS[protocol]),
            seed=random.randrange(10**6),
        )
        cases.append(case)
    return cases


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 8))])
def test_no_event_is_skipped_and_no_alarm_is_false(seed):
    assert [(found, case) for case in draw(seed) if (found := verdict(case)) not in ("right", HARMLESS)] == []
