"""A service with twenty read models on PostgreSQL's default of 100 connections, through kills and a rolling deploy."""

import asyncio
import subprocess
import sys
import threading
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest
import trustme

from tests.support.loaded_replica import MODELS, read_model, type_of
from tests.support.postgres import free_port, query
from trio_extreme import Filter, PostgresCheckpoints, aio

pytestmark = [pytest.mark.postgres, pytest.mark.long]

_COUNT = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'trio_extreme'"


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


def start(stack, *arguments):
    """Run a module in a process, and return that when it has printed a line."""
    command = [sys.executable, "-m", *map(str, arguments)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    process = stack.enter_context(subprocess.Popen(command, cwd=Path(__file__).parents[3], **pipes))
    stack.callback(process.kill)
    assert process.stdout.readline()
    return process


def start_node(stack, folder):
    """Run a node with TLS, and return its URL."""
    authority, port = trustme.CA(), free_port()
    authority.cert_pem.write_to_path(str(folder / "ca.pem"))
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(str(folder / "node.pem"))
    tls = "--tls-cert", folder / "node.pem", "--https"
    start(stack, "trio_extreme", "serve", "--as", "26.1", "--http-port", port, *tls, "--json")
    return f"kurrentdb://admin:changeit@127.0.0.1:{port}?tlsCaFile={folder / 'ca.pem'}"


async def check_read_models(url, dsn):
    """Wait for all read models, and check that each has its events once and in order. Return the number of events."""
    written = defaultdict(lambda: defaultdict(list))
    async with aio.open_connection(url) as conn:
        store, head = PostgresCheckpoints(dsn), await conn.head()
        for model in range(MODELS):
            await read_model(conn, store, model).reached(head)
        async for event in conn.read_all(filter=Filter.by_stream("order-")):
            written[event.type][event.stream].append(event.number)
    handled = defaultdict(lambda: defaultdict(list))
    for model, stream, number in query(dsn, "SELECT model, stream, number FROM handled ORDER BY turn"):
        handled[model][stream].append(number)
    assert handled == {model: written[type_of(model)] for model in range(MODELS)}
    return sum(len(numbers) for streams in written.values() for numbers in streams.values())


def test_the_application_can_always_log_in_and_every_model_is_correct(dsn, tmp_path):
    def start_replica():
        replicas.append(start(stack, "tests.support.loaded_replica", url, dsn, 200))
        time.sleep(4)  # It takes its share of the partitions under load.

    def kill_oldest():
        replica = replicas.pop(0)
        assert replica.poll() is None
        replica.kill()
        replica.wait()

    replicas = []
    with ExitStack() as stack:
        url = start_node(stack, tmp_path)
        application = Application(dsn)
        application.start()
        stack.callback(application.join)
        stack.callback(application.should_end.set)
        for _ in range(2):
            start_replica()
        for _ in range(2):
            kill_oldest()
            time.sleep(2)  # The other replica works alone meanwhile.
            start_replica()
        # A rolling deploy has a third replica before it ends one.
        for _ in range(2):
            start_replica()
            kill_oldest()
        while replicas:
            kill_oldest()
        start(stack, "tests.support.loaded_replica", url, dsn, 0)
        assert asyncio.run(check_read_models(url, dsn)) > 1000
        assert application.refusals == []
        # Three replicas have 60 connections of their own. Three of the 100 are reserved for superusers.
        assert 60 < application.peak < 97
