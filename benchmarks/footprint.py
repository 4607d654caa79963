"""`python -m benchmarks.footprint`: the memory of an idle connection, and the memory and disk of a node with a file."""

import argparse
import gc
import tracemalloc
from contextlib import AsyncExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from benchmarks.memory import peak_memory
from benchmarks.peer import EVENT_SIZE, running
from trio_extreme import NewEvent, open_connection
from trio_extreme.embedded import open_node

_CONNECTIONS = 100
_BATCH = 100


async def _measure_connection(url: str) -> float:
    """Return the bytes that Python holds for each connection, after one read."""
    async with AsyncExitStack() as stack:

        async def connect() -> None:
            conn = await stack.enter_async_context(open_connection(url))
            await conn.last_number("sales")

        # The first connection imports modules.
        await connect()
        tracemalloc.start()
        for _ in range(_CONNECTIONS):
            await connect()
        gc.collect()
        held, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    return held / _CONNECTIONS


async def _fill_file(path: Path, events: int) -> None:
    """Write streams of `_BATCH` events, and read them all."""
    async with open_node(path=path) as node, open_connection(node.settings) as conn:
        for number in range(events // _BATCH):
            await conn.append(f"sales-{number}", [NewEvent("Sold", bytes(EVENT_SIZE)) for _ in range(_BATCH)])
        assert sum([event.type == "Sold" async for event in conn.read_all()]) == events


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.footprint", description=__doc__)
    parser.add_argument("--events", type=int, default=400_000, help="in the larger file (default %(default)s)")
    largest = parser.parse_args().events
    print("| what | size |\n|---|--:|")
    with TemporaryDirectory() as folder:
        trio.run(_fill_file, Path(folder, "first.db"), _BATCH)
        before = peak_memory()
        for events in largest // 2, largest:
            trio.run(_fill_file, Path(folder, f"{events}.db"), events)
            growth = peak_memory() - before
            print(f"| more memory of a node and its client, {events:,} events | {growth / 1e6:.0f} MB |")
        overhead = Path(folder, f"{largest}.db").stat().st_size / largest - EVENT_SIZE
        print(f"| an event in the node's file, without its data | {overhead:.0f} bytes |")
    for protocol, arguments, url in (
        ("TCP", ["benchmarks.serving"], "tcp://admin:changeit@127.0.0.1:{}"),
        ("gRPC", ["benchmarks.grpc_clients", "--serve"], "kurrentdb://127.0.0.1:{}?tls=false"),
    ):
        with running(*arguments) as (port, _):
            held = trio.run(_measure_connection, url.format(port))
        print(f"| an idle connection over {protocol} | {held / 1e3:.0f} kB |")


if __name__ == "__main__":
    _main()
