"""The costs of a node with ten times as many events and streams in its file."""

import os
import shutil
import subprocess
import sys
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from random import Random
from statistics import mean, median
from tempfile import TemporaryDirectory
from time import perf_counter

import pytest
import trio

from tests.embedded.raw_client import new_event
from tests.embedded.storage.persisting import flush, open_file, read_web_port, running_node
from tests.support.systems import needs_proc
from trio_extreme import NewEvent, Settings, StreamMetadata, open_connection
from trio_extreme.embedded.storage.sqlite_storage import SqliteStorage
from trio_extreme.embedded.versions import find_version
from trio_extreme.model.values import ANY

MIB = 1024 * 1024
BATCH = 50
REPEATS = 200
ROUNDS = 3


def make_file(path, events, streams):
    """Create a node's file with events of 200 bytes, in batches to one stream after the other."""
    with open_file(path) as store:
        for batch in range(events // BATCH):
            new = [new_event("a", bytes(200), is_json=False) for _ in range(BATCH)]
            store.append(f"stream-{batch % streams}", ANY, new)
            if store.storage.pending_bytes > MIB:
                flush(store.storage)


@contextmanager
def timed(costs, name, node=None):
    """Add elapsed seconds to `costs`, or with `node` the processor time of the node and its clients."""

    def now():
        if node is None:
            return perf_counter()
        ticks = Path(f"/proc/{node.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        return sum(os.times()[:4]) + sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")

    start = now()
    yield
    costs.setdefault(name, []).append(now() - start)


class Node:
    """A node's file, with the measured seconds for each kind of work."""

    def __init__(self, folder, events, streams):
        self.path = folder / f"{events}.db"
        self.events, self.streams = events, streams
        self.costs = {"memory": []}
        make_file(self.path, events, streams)

    def open(self):
        with timed(self.costs, "opening"):
            storage = SqliteStorage(self.path, find_version("4.1.1"))
        storage.close()

    async def use(self, conn, stream):
        """Send requests whose costs must not depend on the size of the file."""
        with timed(self.costs, "first access"):
            await conn.read_event(f"stream-{stream}", 5)
        with timed(self.costs, "append"):
            await conn.append(f"stream-{stream}", NewEvent("b"))
        with timed(self.costs, "read from the end"):
            assert len([event async for event in conn.read_all(backwards=True, count=20)]) == 20


async def use_by_turns(nodes, ports):
    """Use all nodes at the same time, so that they are slowed down by the same other programs."""
    async with AsyncExitStack() as stack:
        conns = [await stack.enter_async_context(open_connection(settings(port))) for port in ports]
        for stream in Random(2).sample(range(nodes[0].streams), REPEATS):
            for node, conn in zip(nodes, conns, strict=True):
                await node.use(conn, stream * node.streams // nodes[0].streams)


def settings(port):
    return Settings(port=port, username="admin", password="changeit", operation_timeout=600)


async def catch_up(conn, events):
    async with conn.subscribe_all() as subscription:
        count = 0
        async for batch in subscription.batches():
            count += len(batch)
            if count >= events:
                break


async def catch_up_ratio(nodes, running):
    """Return the cost of a catch-up on the large file, in catch-ups on the small one."""
    costs = {}
    # The machine's speed changes within seconds. So the small file is read for as long, half before and half after.
    for index in [0] * 5 + [1] + [0] * 5:
        process, port = running[index]
        async with open_connection(settings(port)) as conn:
            with timed(costs, index, process):
                await catch_up(conn, nodes[index].events)
    return mean(costs[1]) / mean(costs[0])


async def measure_log(settings, events, streams, costs, node):
    """Measure a scavenge, after a catch-up that counts for the node's memory."""
    async with open_connection(settings) as conn:
        await catch_up(conn, events)
        for stream in range(streams):
            await conn.set_metadata(f"stream-{stream}", StreamMetadata(max_count=10))

        async def ping():
            while True:
                with timed(costs, "ping during a scavenge"):
                    await conn.ping()
                await trio.sleep(0.01)

        async with open_connection(settings) as other, trio.open_nursery() as nursery:
            nursery.start_soon(ping)
            with timed(costs, "scavenge", node):
                result = await other.scavenge()
            nursery.cancel_scope.cancel()
    assert result.space_saved > events * 200 // 2


def measure_copy(port, target, costs, node):
    """Export all events, and restore them into a new node."""

    def run(command, options, port, output, node):
        url = f"eventstore://admin@127.0.0.1:{port}?http_port={read_web_port(node)}"
        arguments = [sys.executable, "-m", "trio_extreme", command, *options, "--url", url]
        with output.open("wb") as file, timed(costs, command, node):
            subprocess.run(arguments, check=True, stdout=file, env=os.environ | {"TRIO_EXTREME_PASSWORD": "changeit"})

    exported = target.with_suffix(".jsonl")
    run("export", ["$all"], port, exported, node)
    with running_node(target) as (process, new_port):
        run("import", ["--restore", str(exported)], new_port, target.with_suffix(".txt"), process)
        costs["memory"].append(memory(process))


def measure_whole_log(node):
    """Measure on a copy of the node's file, because a scavenge changes it."""
    with TemporaryDirectory(dir=node.path.parent) as folder:
        for file in node.path.parent.glob(f"{node.path.name}*"):
            shutil.copy(file, folder)
        path = Path(folder, node.path.name)
        with running_node(path) as (process, port):
            measure_copy(port, path.with_suffix(".copy"), node.costs, process)
            trio.run(measure_log, settings(port), node.events, node.streams, node.costs, process)
            node.costs["memory"].append(memory(process))


def memory(process):
    """The most memory that a process ever used, in MiB."""
    (line,) = [line for line in Path(f"/proc/{process.pid}/status").read_text().splitlines() if "VmHWM" in line]
    return int(line.split()[1]) / 1024


@pytest.mark.long
@needs_proc
def test_a_tenfold_file_slows_only_operations_on_the_whole_log(tmp_path, scale):
    nodes = [Node(tmp_path, scale * 20_000, scale * 200), Node(tmp_path, scale * 200_000, scale * 2_000)]
    for node in nodes * 50:
        node.open()
    with running_node(nodes[0].path) as first, running_node(nodes[1].path) as second:
        trio.run(use_by_turns, nodes, [port for _, port in (first, second)])
        ratios = [trio.run(catch_up_ratio, nodes, (first, second)) for _ in range(ROUNDS)]
    assert min(ratios) < 12, ratios
    small, large = [node.costs for node in nodes]
    # Other programs can nearly double even the processor time. So a round in which they hit only the large file is
    # repeated. Work that grows faster than the file is too slow in every round.
    too_slow = {"export", "import", "scavenge"}
    for _ in range(ROUNDS):
        for node in nodes:
            measure_whole_log(node)
        too_slow = {name for name in too_slow if large[name][-1] >= 12 * small[name][-1]}
        if not too_slow:
            break
    assert not too_slow, {name: (small[name], large[name]) for name in too_slow}
    costs = {name: (median(small[name]), median(large[name])) for name in small}
    costs["ping during a scavenge"] = (0, max(large["ping during a scavenge"]))
    for name in ("opening", "first access", "append", "read from the end"):
        assert costs[name][1] < 1.5 * costs[name][0], costs
    assert costs["ping during a scavenge"][1] < 0.5, costs
    assert max(large["memory"]) < 150, costs
    print(costs, ratios)
