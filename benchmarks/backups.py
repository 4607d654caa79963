"""`python -m benchmarks.backups`: how the commands that move events grow with the number of streams.

Each stream has one event. Each command and each embedded node has a process of its own. The protocol is gRPC.
"""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple
from uuid import uuid4

from benchmarks.peer import running


class _Cost(NamedTuple):
    seconds: float
    peak_bytes: int


_NOTHING = Path(os.devnull)


@contextmanager
def _empty_node() -> Iterator[str]:
    with running("benchmarks.serving", "0", "26.1", "grpc") as (port, _):
        # On a busy machine, a node with a large log can be silent for several seconds.
        yield f"esdb://admin:changeit@127.0.0.1:{port}?tls=false&keepAliveTimeout=60000"


def _write_log(path: Path, streams: int) -> None:
    with path.open("w", encoding="utf-8") as file:
        for index in range(streams):
            row = {
                "stream": f"order-{uuid4()}",
                "id": str(uuid4()),
                "type": "Placed",
                "data": {"n": index, "lines": [{"sku": "A-1", "cents": 1250}], "text": "x" * 100},
                "metadata": {"$correlationId": str(uuid4())},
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


def _measure(streams: int) -> dict[str, _Cost]:
    """Run each command once."""
    costs = {}
    with TemporaryDirectory() as folder, _empty_node() as source:
        log = Path(folder, "log.jsonl")
        backup = Path(folder, "backup.jsonl")
        result = Path(folder, "result.json")
        _write_log(log, streams)
        costs["import"] = _run("import", "--url", source, reads=log)
        costs["export"] = _run("export", "$all", "--url", source, writes=backup)
        costs["verify"] = _run("verify", reads=backup)
        with _empty_node() as target:
            costs["import --restore"] = _run("import", "--restore", "--url", target, reads=backup, writes=result)
        assert json.loads(result.read_bytes()) == {"events": streams}
        with _empty_node() as target:
            costs["copy"] = _run("copy", "--cut-over", source, target)
    return costs


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.backups", description=__doc__)
    parser.add_argument("--streams", type=int, nargs="+", default=[1000, 10_000])
    print("| streams | command | processor seconds | peak MiB |\n|--:|---|--:|--:|")
    for streams in parser.parse_args().streams:
        for command, cost in _measure(streams).items():
            print(f"| {streams:,} | `{command}` | {cost.seconds:.1f} | {cost.peak_bytes / 2**20:.0f} |", flush=True)


if __name__ == "__main__":
    _main()
