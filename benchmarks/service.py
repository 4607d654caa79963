"""`python -m benchmarks.service`: a whole service, on PostgreSQL's default of 100 connections.

Two asyncio replicas run in processes of their own. Each has the same read models on one store, half with partitions,
and 200 tasks that append an event and wait for a read model with `reached`. The embedded node runs in a further
process, and speaks gRPC with TLS.

With `--combined`, one replica has all read models on one listener, and is compared with a hand-written loop.
"""

import argparse
import asyncio
import json
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median, quantiles
from tempfile import TemporaryDirectory
from typing import Any

import psycopg
import trustme

from benchmarks.service_combined import USERS
from benchmarks.service_replica import SETUP, read_model, type_of
from tests.support.postgres import free_port, query, running_postgres
from trio_extreme import Filter, PostgresCheckpoints, aio

COMMANDS = 200

_ROOT = Path(__file__).parents[1]
_COUNT = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'trio_extreme'"
_SETTLING_TIME = 8.0
"""Seconds after the last event, in which idle connections are closed."""


class Program:
    """A module of Python in a process."""

    def __init__(self, *arguments: object, is_quiet: bool = False) -> None:
        errors = subprocess.DEVNULL if is_quiet else None
        command = [sys.executable, "-m", *map(str, arguments)]
        self.process = subprocess.Popen(
            command, cwd=_ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True
        )

    def send(self, line: str) -> None:
        print(line, file=self.process.stdin, flush=True)

    def read(self) -> str:
        assert self.process.stdout is not None
        line: str = self.process.stdout.readline()
        assert line, f"{self.process.args!r} has ended"
        return line

    def kill(self) -> None:
        if self.process.returncode is None:
            with self.process:
                self.process.kill()


class Application(threading.Thread):
    """Logs in again and again, as the rest of a service would, and counts the listeners' connections."""

    def __init__(self, dsn: str) -> None:
        super().__init__()
        self.peak = 0
        self.refusals: list[str] = []
        self.should_end = threading.Event()
        self._dsn = dsn

    def run(self) -> None:
        while not self.should_end.wait(0.2):
            try:
                self.peak = max(self.peak, query(self._dsn, _COUNT)[0][0])
            except psycopg.OperationalError as error:
                self.refusals.append(str(error))


class Service:
    """The node, the database, and the replicas that were started."""

    def __init__(self, stack: ExitStack, models: int, commands: int) -> None:
        self.models = models
        self._stack = stack
        self._commands = commands
        self.dsn = stack.enter_context(running_postgres()).dsn
        folder, authority, port = Path(stack.enter_context(TemporaryDirectory())), trustme.CA(), free_port()
        authority.cert_pem.write_to_path(str(folder / "ca.pem"))
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(str(folder / "node.pem"))
        tls = "--tls-cert", folder / "node.pem", "--https"
        self.start("trio_extreme", "serve", "--as", "26.1", "--http-port", port, *tls, "--json").read()
        self.url = f"kurrentdb://admin:changeit@127.0.0.1:{port}?tlsCaFile={folder / 'ca.pem'}"
        self.application = Application(self.dsn)
        self.application.start()
        stack.callback(self.application.join)
        stack.callback(self.application.should_end.set)

    def start_replica(self) -> Program:
        replica = self.start("benchmarks.service_replica", self.url, self.dsn, self.models, self._commands)
        replica.read()
        return replica

    def start_side(self, side: str) -> Program:
        program = self.start("benchmarks.service_combined", side, self.url, self.dsn, self.models)
        program.read()
        return program

    def connections(self) -> int:
        return int(query(self.dsn, _COUNT)[0][0])

    async def check(self) -> int:
        """Wait for all read models, and check their rows. Return the number of events."""
        async with aio.open_connection(self.url) as conn:
            store, head = PostgresCheckpoints(self.dsn), await conn.head()
            for model in range(self.models):
                await read_model(conn, store, model).reached(head)
        return await self.check_rows()

    async def check_rows(self) -> int:
        """Check that each read model has its events once and in order. Return their number."""
        written = defaultdict[str, dict[str, list[int]]](lambda: defaultdict(list))
        async with aio.open_connection(self.url) as conn:
            async for event in conn.read_all(filter=Filter.by_stream("order-")):
                written[event.type][event.stream].append(event.number)
        handled = defaultdict[int, dict[str, list[int]]](lambda: defaultdict(list))
        for model, stream, number in query(self.dsn, "SELECT model, stream, number FROM handled ORDER BY turn"):
            handled[model][stream].append(number)
        assert handled == {model: written[type_of(model)] for model in range(self.models)}
        return sum(len(numbers) for streams in written.values() for numbers in streams.values())

    def start(self, *arguments: object) -> Program:
        program = Program(*arguments, is_quiet="serve" in arguments)
        self._stack.callback(program.kill)
        return program


@contextmanager
def open_service(models: int, commands: int = COMMANDS) -> Iterator[Service]:
    with ExitStack() as stack:
        yield Service(stack, models, commands)


def ask(replicas: list[Program], line: str) -> list[Any]:
    """Let all replicas do something at the same time, and return their answers."""
    for replica in replicas:
        replica.send(line)
    return [json.loads(replica.read()) for replica in replicas]


def measure(models: int, seconds: float, commands: int = COMMANDS) -> str:
    """Return the row of the table for this many read models."""
    with open_service(models, commands) as service:
        replicas = [service.start_replica() for _ in range(2)]
        ask(replicas, "load 2")
        answers = ask(replicas, f"load {seconds}")
        waits = [each for answer in answers for each in answer["seconds"]]
        cost = 1000 * sum(answer["processor"] for answer in answers) / len(waits)
        time.sleep(_SETTLING_TIME)  # Idle connections are closed meanwhile.
        processor = median(answer["processor"] for answer in ask(replicas, f"idle {seconds}")) / seconds
        assert not service.application.refusals
    middle, worst = 1000 * median(waits), 1000 * quantiles(waits, n=100)[-1]
    figures = f"{processor:.1%} | {cost:.1f} | {len(waits) / seconds:,.0f} | {middle:,.0f} | {worst:,.0f}"
    return f"| {models} | {2 * commands} | {service.application.peak} | {figures} |"


def measure_combined(models: int, rounds: int, commands: int = 500) -> str:
    """Return the row that compares `Handlers.all` with a hand-written loop. Each round has this many commands."""
    with open_service(models) as service:
        query(service.dsn, SETUP)
        sides = [service.start_side(side) for side in ("combined", "by-hand")]
        # The first round warms up.
        pairs = [[ask([side], str(commands))[0] for side in sides] for _ in range(1 + rounds)][1:]
        assert asyncio.run(service.check_rows()) == len(sides) * (1 + rounds) * commands
    costs = " | ".join(f"{1000 * median(seconds) / commands:.2f}" for seconds in zip(*pairs, strict=True))
    ratios = [combined / by_hand for combined, by_hand in pairs]
    return f"| {models} | {USERS} | {costs} | {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) |"


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.service", description=__doc__)
    parser.add_argument("--seconds", type=float, default=15, help="of the load, and of the idle time")
    parser.add_argument("--combined", action="store_true", help="compare Handlers.all with a hand-written loop")
    arguments = parser.parse_args()
    if arguments.combined:
        print("| read models | concurrent commands | `Handlers.all`, ms per command | hand-written loop, ms | ratio |")
        print("|--:" * 5 + "|")
        print(measure_combined(20, rounds=7))
        return
    print(
        "| read models | concurrent commands | connections, peak | idle processor time of a replica"
        " | processor time per command, ms | commands/s | append to `reached`, median, ms | 99th percentile, ms |"
    )
    print("|--:" * 8 + "|")
    for models, commands in (2, COMMANDS), (20, COMMANDS), (20, 1):
        print(measure(models, arguments.seconds, commands), flush=True)


if __name__ == "__main__":
    _main()
