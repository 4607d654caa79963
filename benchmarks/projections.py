"""`python -m benchmarks.projections`: a counting projection on the embedded node, against `$by_category`.

Both catch up on the same events in a file, one after the other. Processor time includes the process of the JavaScript
engine. Then the log grows to ten times as many events and streams, and the counting starts over: the peak memory of
both processes should stay level. It reads /proc, so it needs Linux.
"""

import argparse
import os
import re
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

import trio

from trio_extreme import Admin, Connection, NewEvent, open_admin, open_connection
from trio_extreme.embedded import Node, open_node

_RULER = "$by_category"
PER_STREAM = 100
_COUNT = ".when({$init: () => ({n: 0}), Placed: (state, event) => { state.n += event.body.count; }})"
QUERIES = {"counting": f"fromAll(){_COUNT}", "counting for each stream": f"fromAll().foreachStream(){_COUNT}"}


class Took(NamedTuple):
    """Seconds on the clock, and of processor time."""

    wall: float
    processor: float


class Figures(NamedTuple):
    """The times for the smaller log, and the peak bytes of node and engine with each size."""

    times: dict[str, Took]
    memory: dict[int, int]


def _processes() -> list[Path]:
    """Return the folders in /proc of this process and of the engine."""
    children = [pid for file in Path("/proc/self/task").glob("*/children") for pid in file.read_text().split()]
    return [Path("/proc", name) for name in ("self", *children)]


def _processor_time() -> float:
    fields = [(process / "stat").read_text().rpartition(")")[2].split() for process in _processes()]
    return sum(int(one[11]) + int(one[12]) for one in fields) / os.sysconf("SC_CLK_TCK")


def _peak_memory() -> int:
    statuses = "".join((process / "status").read_text() for process in _processes())
    return 1024 * sum(map(int, re.findall(r"VmHWM:\s+(\d+) kB", statuses)))


async def _time(node: Node, start: Callable[[], Awaitable[None]]) -> Took:
    """Start a projection, and return how long it takes to catch up."""
    await node.wait_for_projections()
    wall, processor = time.perf_counter(), _processor_time()
    await start()
    await node.wait_for_projections()
    return Took(time.perf_counter() - wall, _processor_time() - processor)


async def _write(conn: Connection, streams: range) -> None:
    for number in streams:
        events = [NewEvent.json("Placed", {"count": 1, "item": "tea"}) for _ in range(PER_STREAM)]
        await conn.append(f"order-{number}", events)


async def _count(node: Node, admin: Admin, events: int) -> dict[str, Took]:
    times = {}
    for name, query in QUERIES.items():
        times[name] = await _time(node, partial(admin.create_projection, name, query, watch=0))
        if "foreachStream" in query:
            assert await admin.projection_state(name, partition="order-0") == {"n": PER_STREAM}
        else:
            assert await admin.projection_state(name) == {"n": events}
        await admin.delete_projection(name)
    return times


async def measure(path: Path, events: int, *, grows: bool) -> Figures:
    """Run one round with a new file. If the log `grows`, count once more at ten times its size."""
    streams = events // PER_STREAM
    async with (
        open_node(port=None, version="23.10", path=path, projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
        open_admin(node.settings, connect=node.connect) as admin,
    ):
        for standard in await admin.projections():
            await admin.disable_projection(standard.name)
        await _write(conn, range(streams))
        times = {_RULER: await _time(node, partial(admin.enable_projection, _RULER))}
        assert await conn.last_number("$ce-order") == events - 1
        await admin.disable_projection(_RULER)
        times |= await _count(node, admin, events)
        memory = {events: _peak_memory()}
        if grows:
            await _write(conn, range(streams, 10 * streams))
            await _count(node, admin, 10 * events)
            memory[10 * events] = _peak_memory()
    return Figures(times, memory)


def _spread(values: list[float]) -> str:
    return f"{median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.projections", description=__doc__)
    parser.add_argument("--events", type=int, default=100_000, help="a multiple of 100 (default %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="(default %(default)s)")
    parser.add_argument("--no-memory", action="store_true", help="leave out the log of ten times the size")
    arguments = parser.parse_args()
    rounds = []
    for number in range(arguments.rounds):
        with TemporaryDirectory() as folder:
            grows = number == 0 and not arguments.no_memory
            rounds.append(trio.run(partial(measure, Path(folder, "node.db"), arguments.events, grows=grows)))
    print(f"| {arguments.events:,} events | time, relative to `{_RULER}` | processor time, likewise |\n|---|--:|--:|")
    for name in QUERIES:
        wall = [times[name].wall / times[_RULER].wall for times, _ in rounds]
        processor = [times[name].processor / times[_RULER].processor for times, _ in rounds]
        print(f"| {name} | {_spread(wall)} | {_spread(processor)} |")
    if not arguments.no_memory:
        peaks = [f"{size / 2**20:.0f} MiB with {events:,} events" for events, size in rounds[0].memory.items()]
        print(f"\nPeak memory of node and engine: {', and '.join(peaks)}.")


if __name__ == "__main__":
    _main()
