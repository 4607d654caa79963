"""A service of one side: its node, its PostgreSQL and its replicas, each in a process of its own."""

import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from statistics import median
from typing import Any

from psycopg.conninfo import make_conninfo

from benchmarks.peer import running
from benchmarks.postgres_relay import relaying
from benchmarks.whole_service.replica import KINDS_OF, MODELS, prefix_of
from tests.support.postgres import query, running_postgres
from trio_extreme import Filter, blocking

LOOPS = "plain loops"
SIDES = LOOPS, "asyncio", "Trio"

_COMMANDS_PER_SECOND = 10
_DISTANCE = 0.005
"""Seconds that a relay adds to each round trip to PostgreSQL, in the rows of the start."""


@contextmanager
def running_node() -> Iterator[int]:
    """Run an embedded node that imitates 26.1, and yield its port for gRPC."""
    with running("benchmarks.grpc_clients", "--serve") as (port, _):
        yield port


def url_of(port: int) -> str:
    return f"kurrentdb://127.0.0.1:{port}?tls=false"


class _Process:
    """A replica that has started."""

    def __init__(self, stack: ExitStack, *arguments: str) -> None:
        command = [sys.executable, "-m", *arguments]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        stack.enter_context(self._process)
        stack.callback(self.kill)
        self.seconds_to_start: float = self._read()

    def ask(self, method: str, *arguments: float) -> Any:
        print(json.dumps([method, *arguments]), file=self._process.stdin, flush=True)
        return self._read()

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def _read(self) -> Any:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        assert line, "a replica has ended"
        return json.loads(line)


class Service:
    """The servers of one side. Each measurement returns seconds."""

    def __init__(self, stack: ExitStack, side: str, layout: str) -> None:
        self.side = side
        self._layout = layout
        self._stack = stack
        self._url = url_of(stack.enter_context(running_node()))
        self._postgres = stack.enter_context(running_postgres())
        self._dsn = make_conninfo(self._postgres.dsn, sslmode="disable", gssencmode="disable")
        self._replicas: dict[str, _Process] = {}

    def start_replicas(self) -> None:
        """Start both replicas, and let them prepare their statements."""
        for role in "active", "standby":
            self._replicas[role] = self._start(self._dsn)
            self._replicas[role].ask("reach_all_models")
        for replica in self._replicas.values():
            replica.ask("send_commands", 48, 0)

    def processor_time(self) -> float:
        return sum(replica.ask("processor_time") for replica in self._replicas.values())

    def send_commands(self, role: str, seconds: float) -> tuple[float, float]:
        """Return the processor time of both replicas for a command, and the median wait in `reached`."""
        commands, interval = round(seconds * _COMMANDS_PER_SECOND), 1 / _COMMANDS_PER_SECOND
        before, began = self.processor_time(), time.perf_counter()
        waits = self._replicas[role].ask("send_commands", commands, interval)
        time.sleep(max(0, began + commands * interval - time.perf_counter()))  # The last command has its interval too.
        return (self.processor_time() - before) / commands, median(waits)

    def wait_for_status(self) -> float:
        return float(self._replicas["standby"].ask("wait_for_status"))

    def take_over(self) -> float:
        """Kill the active replica, and wait until each read model has a new event. Then start a new standby."""
        self._replicas["active"].kill()
        began = time.perf_counter()
        self._replicas["standby"].ask("reach_all_models")
        seconds = time.perf_counter() - began
        self._replicas = {"active": self._replicas["standby"], "standby": self._start(self._dsn)}
        return seconds

    def start_at_a_distance(self) -> tuple[float, float]:
        """Time the start of a single replica on an empty database, and then a restart."""
        self._postgres.clear()
        with relaying(self._postgres.port, _DISTANCE) as (port, _):
            dsn = make_conninfo(self._dsn, port=port)
            first = self._start(dsn)
            first.kill()
            second = self._start(dsn)
            second.kill()
        return first.seconds_to_start, second.seconds_to_start

    def check_read_models(self) -> None:
        """Check that each read model has counted each of its events exactly once."""
        self._replicas["active"].ask("reach_all_models")
        with blocking.open_connection(self._url) as conn:
            lengths = Counter(event.stream for event in conn.read_all(filter=Filter.by_stream("kind")))
        for model in MODELS:
            schema = f"model{model}_v1" if self._layout == "versioned" and self.side != LOOPS else "public"
            sql = f"SELECT item, total FROM {schema}.sales WHERE model = %s"  # noqa: S608 - no input of users
            prefixes = tuple(map(prefix_of, KINDS_OF[model]))
            expected = {stream: length for stream, length in lengths.items() if stream.startswith(prefixes)}
            assert dict(query(self._dsn, sql, [model])) == expected, f"read model {model} of {self.side} is wrong"

    def _start(self, dsn: str) -> _Process:
        if self.side == LOOPS:
            return _Process(self._stack, "benchmarks.whole_service.loops", self._url, dsn)
        return _Process(self._stack, "benchmarks.whole_service.library", self.side, self._layout, self._url, dsn)
