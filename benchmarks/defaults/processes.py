"""Whole processes: imports, and our commands beside short scripts on kurrentdbclient."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from uuid import uuid4

from benchmarks.defaults.servers import DATA, TYPE, Servers
from benchmarks.defaults.sides import Cost

_READ = """
import json, sys
from kurrentdbclient import KurrentDBClient

with KurrentDBClient(sys.argv[1]) as client:
    for event in client.read_stream("backlog", limit=int(sys.argv[2])):
        print(json.dumps({
            "stream": event.stream_name, "number": event.stream_position, "id": str(event.id), "type": event.type,
            "created": event.recorded_at.isoformat(), "data": json.loads(event.data),
        }))
"""
_APPEND = """
import json, sys
from itertools import groupby
from uuid import UUID
from kurrentdbclient import KurrentDBClient, NewEvent, StreamState

with KurrentDBClient(sys.argv[1]) as client:
    for stream, lines in groupby(map(json.loads, sys.stdin), lambda line: line.get("stream", sys.argv[2])):
        events = [NewEvent(line["type"], json.dumps(line["data"]).encode(), id=UUID(line["id"])) for line in lines]
        for start in range(0, len(events), 500):
            client.append_to_stream(stream, events=events[start : start + 500], current_version=StreamState.ANY)
"""


def _run_python(servers: Servers, *arguments: str, text: str = "") -> Cost:
    # An installed package has bytecode, but a checkout may not. The round that does not count compiles it.
    environment = os.environ | {"PYTHONPYCACHEPREFIX": str(servers.folder / "bytecode"), "PYTHONDONTWRITEBYTECODE": ""}
    path = servers.folder / "input.jsonl"
    path.write_text(text)
    command = [sys.executable, *arguments]
    with path.open() as lines:
        began = time.perf_counter()
        nowhere = subprocess.DEVNULL
        with subprocess.Popen(command, stdin=lines, stdout=nowhere, stderr=nowhere, env=environment) as process:
            _, process.returncode, usage = os.wait4(process.pid, 0)
    assert process.returncode == 0, arguments
    return Cost(time.perf_counter() - began, usage.ru_utime + usage.ru_stime)


def _import(module: str, servers: Servers, *, is_ours: bool) -> Cost:
    return _run_python(servers, "-c", f"import {module if is_ours else 'kurrentdbclient'}")


def _read(count: int, servers: Servers, *, is_ours: bool) -> Cost:
    if is_ours:
        return _run_python(servers, "-m", "trio_extreme", "read", "backlog", f"--count={count}", f"--url={servers.url}")
    return _run_python(servers, "-c", _READ, servers.url, str(count))


def _write(count: int, servers: Servers, *, is_ours: bool, streams: int = 0) -> Cost:
    """Run `import` for lines that name this many streams in turn. Run `append` if they name none."""
    name = "c" + uuid4().hex
    lines = [{"type": TYPE, "id": str(uuid4()), "data": json.loads(DATA)} for _ in range(count)]
    if streams:
        for number, line in enumerate(lines):
            line["stream"] = f"{name}-{number % streams}"
    text = "".join(json.dumps(line) + "\n" for line in lines)
    if not is_ours:
        return _run_python(servers, "-c", _APPEND, servers.url, name, text=text)
    words = ["import"] if streams else ["append", name]
    return _run_python(servers, "-m", "trio_extreme", *words, f"--url={servers.url}", text=text)


ROWS: dict[str, Callable[..., Cost]] = {
    "`import trio_extreme`": partial(_import, "trio_extreme"),
    "`import trio_extreme.aio`": partial(_import, "trio_extreme.aio"),
    "the command `read`, 1 event": partial(_read, 1),
    "the command `read`, 10,000 events": partial(_read, 10_000),
    "the command `append`, 1 event": partial(_write, 1),
    "the command `append`, 5,000 events": partial(_write, 5000),
    "the command `import`, 5,000 events of one stream": partial(_write, 5000, streams=1),
}
