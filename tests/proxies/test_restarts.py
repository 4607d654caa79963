"""The server behind a real proxy is killed and frozen under load: nothing ends, and nothing is lost or doubled."""

import signal
import socket
import subprocess
import sys
from collections import defaultdict
from contextlib import asynccontextmanager
from itertools import count
from random import Random

import pytest
import trio

import trio_extreme as te
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.real_proxies import run_haproxy, run_nginx, run_traefik, wait_for_port
from tests.support.reaper import tie_to_this_process
from tests.support.service_user import ADMIN, GROUP, SERVICE, grant_permissions

pytestmark = pytest.mark.proxies

RECOVERY = 10
"""Seconds after the server is back in which everything must flow again."""


class Server:
    """A node in a process of its own, with a file."""

    def __init__(self, path, port):
        self.port = port
        options = ["--as", "26.1", "--port", str(self.port), "--persist", path]
        self._command = [sys.executable, "-m", "trio_extreme", "serve", *options]

    async def start(self):
        self._process = await trio.lowlevel.open_process(self._command, stdin=subprocess.DEVNULL)
        tie_to_this_process(self._process)
        await wait_for_port(self._process, self.port)

    async def add_service_user(self):
        url = f"esdb://{ADMIN.login}:{ADMIN.password}@127.0.0.1:{self.port}?tls=false"
        async with te.open_admin(url) as admin, te.open_connection(url) as conn:
            await admin.create_user(SERVICE.login, SERVICE.password, groups=[GROUP])
            await grant_permissions(conn)

    async def stop(self):
        self._process.kill()
        with trio.fail_after(30, shield=True):
            await self._process.wait()

    async def kill(self, seconds):
        await self.stop()
        await trio.sleep(seconds)
        await self.start()

    async def freeze(self, seconds):
        self._process.send_signal(signal.SIGSTOP)
        await trio.sleep(seconds)
        self._process.send_signal(signal.SIGCONT)


@asynccontextmanager
async def running_server(path):
    # It never listens, but keeps other tests from getting the port while the server is down.
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        server = Server(path, reservation.getsockname()[1])
        await server.start()
        try:
            await server.add_service_user()
            yield server
        finally:
            await server.stop()  # noqa: ASYNC102 - it has a shield and a limit


class Load:
    """Every kind of call on one connection. Any error ends the test."""

    def __init__(self, conn):
        self.conn = conn
        #: By stream, the ids of the events whose appends have returned.
        self.written = defaultdict(list)
        #: By kind of subscription, the ids that it has received.
        self.received = defaultdict(list)
        self.reads = 0
        self.is_over = False

    async def append(self, stream, *, is_numbered):
        while not self.is_over:
            events, ids = new_events(2), self.written[stream]
            await self.conn.append(stream, events, expected=len(ids) - 1 if is_numbered else te.ANY)
            ids += [event.id for event in events]
            await trio.sleep(0.05)

    async def load_in_bulk(self):
        """The loop of docs/guides/appends-and-reads.md."""
        for first in count(step=10):
            appends = [te.NewAppend("bulk", new_events(1), expected=number - 1) for number in range(first, first + 10)]
            rest = appends
            while rest:
                try:
                    await self.conn.append_many(rest)
                    break
                except te.AppendsFailed as failure:
                    if not isinstance(failure.error, te.OutcomeUnknown | te.NotReady | te.OperationTimedOut):
                        raise
                    rest = [append for index, append in enumerate(rest) if index not in failure.written]
            self.written["bulk"] += [append.events[0].id for append in appends]
            if self.is_over:
                return
            await trio.sleep(0.1)

    async def read(self):
        while not self.is_over:
            ids = self.written["any"]
            start, end = max(len(ids) - 20, 0), len(ids)
            if ids:
                reader = self.conn.read_stream("any", start=start, count=end - start)
                assert [event.id async for event in reader] == ids[start:end]
                self.reads += 1
            await trio.sleep(0.05)

    async def follow(self, name, subscription, task_status):
        async with subscription as events:
            task_status.started()
            async for event in events:
                self.received[name].append(event.id)
                if name == "group":
                    await events.ack(event)

    def progress(self):
        streams = [len(self.written[stream]) for stream in ("any", "numbered", "bulk")]
        return [*streams, *(len(self.received[name]) for name in ("stream", "log", "live")), self.reads]

    def is_behind(self):
        return (self.received["stream"], self.received["log"]) != (self.written["numbered"], self.written["bulk"])

    async def wait_until_all_flows(self):
        """Wait until each kind of call has advanced, and the idle group has delivered a new event."""
        before, job = self.progress(), te.NewEvent("Job")
        with trio.move_on_after(RECOVERY) as waiting:
            await self.conn.append("jobs", job)
            self.written["jobs"].append(job.id)
            while job.id not in self.received["group"] or any(map(int.__ge__, before, self.progress(), strict=True)):  # noqa: ASYNC110 - many tasks make progress
                await trio.sleep(0.05)
        assert not waiting.cancelled_caught, (before, self.progress(), job.id in self.received["group"])

    async def run(self, faults):
        conn = self.conn
        await conn.create_persistent("jobs", "workers", te.PersistentSettings(start_from=te.START), credentials=ADMIN)
        async with trio.open_nursery() as readers:
            await readers.start(self.follow, "stream", conn.subscribe("numbered"))
            await readers.start(self.follow, "log", conn.subscribe_all(filter=te.Filter.by_stream("bulk")))
            await readers.start(self.follow, "live", conn.subscribe_live("any"))
            await readers.start(self.follow, "group", conn.subscribe_persistent("jobs", "workers"))
            async with trio.open_nursery() as writers:
                writers.start_soon(lambda: self.append("any", is_numbered=False))
                writers.start_soon(lambda: self.append("numbered", is_numbered=True))
                writers.start_soon(self.load_in_bulk)
                writers.start_soon(self.read)
                for fault, seconds in faults:
                    await self.wait_until_all_flows()
                    await trio.sleep(0.5)
                    await fault(seconds)
                await self.wait_until_all_flows()
                self.is_over = True
            with trio.move_on_after(RECOVERY):  # noqa: ASYNC912 - it waits only while a reader is behind
                while self.is_behind():  # noqa: ASYNC110 - two tasks make progress
                    await trio.sleep(0.05)
            readers.cancel_scope.cancel()


@pytest.mark.parametrize("run_proxy", [run_nginx, run_haproxy, run_traefik], ids=["nginx", "haproxy", "traefik"])
@pytest.mark.parametrize("rounds", [1, pytest.param(10, marks=pytest.mark.long)], ids=["twice", "20 times"])
async def test_the_server_is_killed_and_frozen_behind_a_proxy(run_proxy, rounds, tmp_path):
    random = Random(0)
    async with (
        running_server(tmp_path / "node.db") as server,
        run_proxy(tmp_path, server.port) as proxy,
        te.open_connection(proxy.service_url) as conn,
    ):
        # The first freeze outlasts `attempt_timeout`.
        faults = [(server.kill, 1), (server.freeze, 8)]
        for _ in range(rounds - 1):
            faults += [(server.kill, random.uniform(0, 3)), (server.freeze, random.uniform(1, 10))]
        load = Load(conn)
        await load.run(faults)
        await trio.sleep(0.1)
        assert_nothing_left(conn)
        stored = defaultdict(list)
        async for event in conn.read_all():
            if not event.stream.startswith("$"):
                stored[event.stream].append(event.id)
    assert stored == load.written
    assert (load.received["stream"], load.received["log"]) == (stored["numbered"], stored["bulk"])
    assert set(load.received["group"]) == set(stored["jobs"])
    # A live subscription misses what is written while it is interrupted.
    live = set(load.received["live"])
    assert load.received["live"] == [id for id in stored["any"] if id in live]  # noqa: A001 - an event's
