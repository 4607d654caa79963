"""`python -m benchmarks.node`: how fast the embedded node is, relative to the canned peer.

Node and peer are processes of their own, and the library does the same against both, in turn: appends of 500 events,
and reads of what was appended, in pages of 500. The peer only sends prepared bytes, so it is the upper limit.
"""

import argparse
import sys
import time
from statistics import median

import trio

from benchmarks.bare import BATCH, PAGE_SIZE
from benchmarks.connecting import settings
from benchmarks.library import append_batches
from benchmarks.peer import EVENT_SIZE, STREAM, running, running_peer
from trio_extreme import open_connection


async def read_pages(port: int, events: int) -> float:
    """Return the seconds to read this many events of the stream."""
    seen = 0
    async with open_connection(settings(port)) as conn:
        began = time.perf_counter()
        async with conn.read_stream(STREAM, page_size=PAGE_SIZE, count=events) as reader:
            async for page in reader.pages():
                seen += len(page)
        took = time.perf_counter() - began
    assert seen == events
    return took


WORKS = {f"appends of {BATCH} events": append_batches, f"pages of {PAGE_SIZE}": read_pages}


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.node", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="the median of this many counts (default %(default)s)")
    parser.add_argument("--events", type=int, default=50_000, help="in a round (default %(default)s)")
    arguments = parser.parse_args()
    seconds: dict[str, tuple[list[float], list[float]]] = {name: ([], []) for name in WORKS}
    with running_peer(arguments.events, EVENT_SIZE) as peer, running("benchmarks.serving") as (node, _):
        for number in range(arguments.rounds):
            for name, work in WORKS.items():
                for port, results in zip((peer, node), seconds[name], strict=True):
                    results.append(trio.run(work, port, arguments.events))
            print(f"round {number + 1} of {arguments.rounds}", file=sys.stderr)
    print("| | the node | relative to the peer |\n|---|--:|--:|")
    for name, (by_peer, by_node) in seconds.items():
        ratios = [peer / node for peer, node in zip(by_peer, by_node, strict=True)]
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(f"| {name} | {arguments.events / median(by_node):,.0f} events/s | {median(ratios):.2f} ({spread}) |")


if __name__ == "__main__":
    _main()
