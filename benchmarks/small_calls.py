"""`python -m benchmarks.small_calls`: the processor time of single calls over gRPC, compared with kurrentdbclient.

An embedded node runs in another process. The clients run alternately, after one round that does not count.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from concurrent.futures import Executor, ProcessPoolExecutor
from multiprocessing import get_context
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.grpc_works import Times
from benchmarks.peer import running
from benchmarks.small_works import SIDES, Round

WORKS = [
    ("a command: read 20 events, then append one", "command", 30),
    ("a live event that arrives alone", "live", 100),
    ("subscribe, take one event, leave", "subscribe", 30),
    ("read an event of 500 kB, in a stream of eight", "read_large", 8),
    ("connect, append, close", "connect", 10),
]
"""The title of each row, its method of `Round`, and the calls or events of a round."""
_TIMED_IMPORT = "import time; began = time.process_time(); import {}; print(time.process_time() - began)"


def _measure(url: str, feeder: Executor, method: str, count: int, rounds: int) -> dict[str, list[float]]:
    """Return each client's processor seconds per call or event, in each round."""
    times = {name: Times() for name in SIDES}
    for _ in range(rounds + 1):
        for name, side in SIDES.items():
            side.run(getattr(Round(side, url, count, times[name], feeder), method))
    return {name: [seconds / count for seconds in each.processor[1:]] for name, each in times.items()}


def _measure_imports(rounds: int) -> dict[str, list[float]]:
    seconds: dict[str, list[float]] = {name: [] for name in SIDES}
    with TemporaryDirectory() as cache:
        # An installed package has bytecode, but a checkout may not. The first round compiles it for all clients.
        environment = os.environ | {"PYTHONPYCACHEPREFIX": cache, "PYTHONDONTWRITEBYTECODE": ""}
        for _ in range(rounds + 1):
            for name, side in SIDES.items():
                command = [sys.executable, "-c", _TIMED_IMPORT.format(side.module)]
                seconds[name].append(float(subprocess.check_output(command, env=environment)))
    return {name: each[1:] for name, each in seconds.items()}


def _print_row(title: str, seconds: dict[str, list[float]]) -> None:
    cells = [f"{median(each) * 1e6:,.0f}" for each in seconds.values()]
    for api in ("Trio", "asyncio"):
        ratios = [theirs / ours for ours, theirs in zip(seconds[api], seconds["kurrentdbclient"], strict=True)]
        cells.append(f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")
    print("|", " | ".join([title, *cells]), "|", flush=True)


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.small_calls", description=__doc__)
    parser.add_argument("--rounds", type=int, default=11, help="how often each client runs (default %(default)s)")
    rounds = parser.parse_args().rounds
    print("| work | Trio, µs | asyncio, µs | kurrentdbclient, µs | Trio, times as fast | asyncio, times as fast |")
    print("|---" + "|--:" * 5 + "|")
    with (
        running("benchmarks.grpc_clients", "--serve") as (port, _),
        # The threads of gRPC do not survive a fork.
        ProcessPoolExecutor(1, get_context("spawn")) as feeder,
    ):
        for title, method, count in WORKS:
            _print_row(title, _measure(f"kurrentdb://127.0.0.1:{port}?tls=false", feeder, method, count, rounds))
    _print_row("import the package", _measure_imports(rounds))


if __name__ == "__main__":
    _main()
