"""`python -m benchmarks.backups`: the processor time of export, verify and restore, compared with minimal loops.

The loops use this library and check nothing. Each step and each embedded node has a process of its own, and only the
step's time counts. The protocol is gRPC. With `--all`, it also measures plain import and copy.

With `--streams 20000 200000` it instead prints the time and the peak memory for that many streams of one event.
"""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple
from uuid import UUID

from benchmarks.peer import running


class _Shape(NamedTuple):
    """The order of a log: how many streams get events at the same time, and how many events each gets."""

    open_streams: int
    length: int


class _Cost(NamedTuple):
    seconds: float
    peak_bytes: int


_SHAPES = {"short, interleaved streams": _Shape(200, 5), "long runs of one stream": _Shape(1, 100)}
_LOOPS = {
    "export": "read-loop",
    "verify": "parse-loop",
    "restore": "append-loop",
    "import": "append-loop",
    "copy": "append-loop",
}
_NOTHING = Path(os.devnull)


@contextmanager
def _empty_node() -> Iterator[str]:
    with running("benchmarks.serving", "0", "26.1", "grpc") as (port, _):
        # On a busy machine, a node with a large log can be silent for several seconds.
        yield f"esdb://admin:changeit@127.0.0.1:{port}?tls=false&keepAliveTimeout=60000"


def _write_log(path: Path, shape: _Shape, events: int) -> None:
    random = Random(1)  # noqa: S311 - every run needs the same log

    def new_id() -> str:
        return str(UUID(int=random.getrandbits(128)))

    slots: dict[int, tuple[str, int]] = {}
    with path.open("w", encoding="utf-8") as file:
        for index in range(events):
            slot = random.randrange(shape.open_streams)
            stream, number = slots.pop(slot) if slot in slots else (f"order-{new_id()}", 0)
            if number + 1 < shape.length:
                slots[slot] = (stream, number + 1)
            row = {
                "stream": stream,
                "number": number,
                "id": new_id(),
                "type": "Placed",
                "data": {"n": index, "lines": [{"sku": "A-1", "cents": 1250}], "text": "x" * 100},
                "metadata": {"$correlationId": new_id()},
            }
            print(json.dumps(row), file=file)


def _run(*words: str, reads: Path = _NOTHING, writes: Path = _NOTHING) -> _Cost:
    command = [sys.executable, "-m", "benchmarks.backup_steps", *words]
    with reads.open("rb") as stdin, writes.open("wb") as stdout:
        done = subprocess.run(command, stdin=stdin, stdout=stdout, stderr=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(done.stderr)
    seconds, peak = done.stderr.split()[-2:]
    return _Cost(float(seconds), int(peak))


def _measure(shape: _Shape, events: int, *, has_all: bool) -> dict[str, _Cost]:
    """Run each command and each loop once."""
    costs = {}
    with TemporaryDirectory() as folder, _empty_node() as source:
        log = Path(folder, "log.jsonl")
        backup = Path(folder, "backup.jsonl")
        result = Path(folder, "result.json")
        _write_log(log, shape, events)
        costs["append-loop"] = _run("append-loop", source, reads=log)
        costs["read-loop"] = _run("read-loop", source, writes=backup)
        costs["export"] = _run("export", "$all", "--url", source, writes=backup)
        costs["parse-loop"] = _run("parse-loop", reads=backup)
        costs["verify"] = _run("verify", reads=backup)
        with _empty_node() as target:
            costs["restore"] = _run("import", "--restore", "--url", target, reads=backup, writes=result)
        assert json.loads(result.read_bytes()) == {"events": events}
        if has_all:
            with _empty_node() as target:
                costs["import"] = _run("import", "--url", target, reads=log)
            with _empty_node() as target:
                costs["copy"] = _run("copy", "--cut-over", source, target)
    return costs


def _print_ratios(events: int, rounds: int, *, has_all: bool) -> None:
    print("| log | command | µs per event | times the loop (lowest to highest) |\n|---|---|--:|--:|")
    for name, shape in _SHAPES.items():
        results = [_measure(shape, events, has_all=has_all) for _ in range(rounds)]
        for command, loop in _LOOPS.items():
            if command in results[0]:
                seconds = median(costs[command].seconds for costs in results)
                ratios = [costs[command].seconds / costs[loop].seconds for costs in results]
                spread = f"{median(ratios):.1f} ({min(ratios):.1f} to {max(ratios):.1f})"
                print(f"| {name} | {command} | {seconds / events * 1e6:.0f} | {spread} |", flush=True)


def _print_growth(counts: Sequence[int], *, has_all: bool) -> None:
    print("| streams | command | processor seconds | peak MiB |\n|--:|---|--:|--:|")
    for streams in counts:
        for command, cost in _measure(_Shape(1, 1), streams, has_all=has_all).items():
            if command in _LOOPS:
                print(f"| {streams:,} | {command} | {cost.seconds:.1f} | {cost.peak_bytes / 2**20:.0f} |", flush=True)


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.backups", description=__doc__)
    parser.add_argument("--events", type=int, default=40_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--streams", type=int, nargs="+")
    parser.add_argument("--all", action="store_true")
    arguments = parser.parse_args()
    if arguments.streams:
        _print_growth(arguments.streams, has_all=arguments.all)
    else:
        _print_ratios(arguments.events, arguments.rounds, has_all=arguments.all)


if __name__ == "__main__":
    _main()
