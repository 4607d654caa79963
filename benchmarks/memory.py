"""`python -m benchmarks.memory`: the peak memory of a process that reads 2,000 events of 1 MiB in pages.

The events come from a peer in another process, which makes them on the fly; only this process is measured.
"""

import argparse
import json
import re
import time
from pathlib import Path

import trio

from benchmarks.connecting import settings
from benchmarks.peer import STREAM, running_peer
from trio_extreme import open_connection

EVENTS = 2_000
SIZE = 1024 * 1024


def settle_memory() -> None:
    """Bring the allocator to where it is in a program that once held something large.

    Until then glibc gives the memory of each received chunk back to the system and faults it in again for the next.
    That cost the bare loop a quarter of its speed in pages, or nothing, depending on what had run before.
    """
    bytes(16 * 1024 * 1024)


def peak_memory() -> int:
    """Return the peak resident memory of this process, on Linux.

    A child inherits the figure of `getrusage` from its parent, so that is of no use in a test run.
    """
    status = Path("/proc/self/status").read_text()
    match = re.search(r"VmHWM:\s+(\d+) kB", status)
    assert match is not None
    return int(match[1]) * 1024


async def _read(port: int, events: int, size: int) -> None:
    expected = 0
    async with open_connection(settings(port)) as conn:
        async for page in conn.read_stream(STREAM).pages():
            for event in page:
                assert event.number == expected
                assert len(event.data) == size
                expected += 1
    assert expected == events


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.memory", description=__doc__)
    parser.add_argument("--events", type=int, default=EVENTS)
    parser.add_argument("--size", type=int, default=SIZE)
    arguments = parser.parse_args()
    with running_peer(arguments.events, arguments.size, "--on-the-fly") as port:
        before = peak_memory()
        began = time.perf_counter()
        trio.run(_read, port, arguments.events, arguments.size)
        took = time.perf_counter() - began
    print(json.dumps({"before": before, "peak": peak_memory(), "seconds": round(took, 2)}))


if __name__ == "__main__":
    _main()
