"""A follower or a missing leader hides no restore, and a follower that lags stops nothing."""

import logging
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from uuid import UUID

import pytest
import trio

from tests.support.bridge_apis import AIO, BLOCKING
from tests.support.database_clock import jumping_between_statements
from tests.support.helpers import problem_of
from tests.support.listening import listen, run_for, running
from tests.support.read_models import PostgresModel
from tests.support.restored_server import open_servers
from tests.support.service_user import SERVICE, open_service_cluster
from trio_extreme import (
    ALL,
    CheckpointBeyondEnd,
    ConnectionClosed,
    Credentials,
    Filter,
    ListenerState,
    MemoryCheckpoints,
    NewEvent,
    Position,
    Settings,
    open_connection,
    run_listeners,
)

LOG = {"stream": ALL}
FILTERED = {"stream": ALL, "filter": Filter.by_stream("people")}
LOST = {"people": "9@people", ALL: "C:90000/P:90000@$all"}

each_source = pytest.mark.parametrize("source", [{}, LOG, FILTERED], ids=["stream", "log", "filtered"])
each_call = pytest.mark.parametrize("call", ["run", "catch_up"])


class Scene:
    """A cluster with four events in `people`, and a client's way to one of its followers."""

    def __init__(self, cluster, grpc):
        self.cluster = cluster
        self.leader = cluster.master
        self.follower = cluster.replicas[0]
        self.grpc = grpc
        #: An error for connections to the leader, or "silent" for a firewall.
        self.obstacle = None
        self.streams_to_leader = []
        self._written = 0

    async def connect(self, host, port):
        if port != self.port_of(self.leader):
            return await self.cluster.connect(host, port)
        if self.obstacle == "silent":
            await trio.sleep_forever()
        if self.obstacle:
            raise self.obstacle
        self.streams_to_leader.append(stream := await self.cluster.connect(host, port))
        return stream

    def port_of(self, node):
        return node.http_port if self.grpc else node.port

    def settings_of(self, node, **changes):
        options = {"username": SERVICE.login, "password": "changeit", "grpc": self.grpc, "tls": False, **changes}
        if options.pop("seeds", False):
            return Settings(nodes=[("127.0.0.1", each.http_port) for each in self.cluster.nodes], **options)
        return Settings(host="127.0.0.1", port=self.port_of(node), http_port=node.http_port, **options)

    def open(self, **changes):
        return open_connection(self.settings_of(self.follower, **changes), connect=self.connect)

    async def append(self, count):
        async with open_connection(self.settings_of(self.cluster.master), connect=self.cluster.connect) as conn:
            # The events of two scenes are the same, as after a restore.
            numbers = range(self._written, self._written + count)
            self._written += count
            return await conn.append("people", [NewEvent("Born", id=UUID(int=number + 1)) for number in numbers])

    async def lag(self, seconds):
        """Append two events that the followers lack for a while, and return the result."""
        for node in self.cluster.replicas:
            self.cluster.lag(node, seconds)
        return await self.append(2)

    @asynccontextmanager
    async def without_leader(self, *, restarts=False):
        """Kill the other nodes during the block. Unless the follower restarts, it keeps naming the dead leader."""
        others = [node for node in self.cluster.nodes if node is not self.follower]
        for node in others:
            self.cluster.kill(node)
        if restarts:
            self.follower.faults.kill(0.1)
        await trio.sleep(10)
        yield
        for node in others:
            self.cluster.start(node)


@pytest.fixture(params=[False, True], ids=["tcp", "grpc"])
def grpc(request):
    return request.param


@pytest.fixture
async def scene(grpc, autojump_clock):
    async with open_service_cluster(3, port=None, version="23.10") as cluster:
        scene = Scene(cluster, grpc)
        await scene.append(4)
        await trio.sleep(1)
        with trio.fail_after(1000):
            yield scene


async def strict(conn, handle, checkpoint=None, **options):
    """Return a listener that raises if it is ahead. By default, the server has lost its checkpoint."""
    name = options.get("stream", "people")
    store = options.setdefault("checkpoints", MemoryCheckpoints())
    await store.store(name, LOST[name] if checkpoint is None else f"{checkpoint}@{name}")
    return listen(conn, handle, **options)


async def stays_on_follower(conn, scene):
    """Return whether the connection has never moved, and no second connection is left."""
    await trio.sleep(1)
    for stream in scene.streams_to_leader:
        with pytest.raises(trio.ClosedResourceError):
            await stream.send_all(b"x")
    return conn.statistics().reconnects == 0


def warnings_with(caplog, text):
    return [message for _, level, message in caplog.record_tuples if level == logging.WARNING and text in message]


async def expect_raise(call):
    with pytest.raises(CheckpointBeyondEnd):
        await call()


# --- on a follower


@each_source
@pytest.mark.parametrize("route", [{}, {"mode": "read"}, {"mode": "read", "seeds": True}], ids=str)
async def test_a_listener_on_a_follower_raises(scene, seen, source, route):
    async with scene.open(**route) as conn:
        listener = await strict(conn, seen, **source)
        await expect_raise(listener.catch_up)
        await expect_raise(listener.run)
        assert await stays_on_follower(conn, scene)


@pytest.mark.slow
async def test_a_hundred_subscriptions_share_one_connection_and_the_credentials(scene):
    async def get_credentials():
        calls.append(None)
        return Credentials("admin", "changeit")

    async def follow(subscription):
        async with subscription as events:
            await expect_raise(events.__anext__)

    calls = []
    async with scene.open(username="", password="", get_credentials=get_credentials) as conn:
        async with trio.open_nursery() as nursery:
            for _ in range(50):
                nursery.start_soon(follow, conn.subscribe("people", after=9))
                nursery.start_soon(follow, conn.subscribe_all(after=Position(90000, 90000)))
        assert (len(scene.streams_to_leader), len(calls)) == (1, 1)
        assert await stays_on_follower(conn, scene)


async def test_a_standby_on_a_follower_raises_when_it_takes_over(scene, seen, store):
    async with scene.open() as conn, trio.open_nursery() as nursery:
        standby = await strict(conn, seen, checkpoints=store, standby=True)
        async with store.hold("people"):
            nursery.start_soon(expect_raise, standby.run)
            await trio.sleep(5)
            assert standby.status.state is ListenerState.WAITING
            await expect_raise(standby.catch_up)


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.parametrize("is_lost", [False, True])
async def test_the_furthest_partition_counts_on_a_follower(scene, dsn, is_lost, *, autojump_clock, monkeypatch, caplog):
    async def handle_one_partition(event, db):
        if event.number == 0:
            await trio.sleep_forever()
        await model.insert(event, db)

    def replica(conn, handle):
        options = {"partitions": 2, "key": lambda event: event.number}
        return listen(conn, handle, checkpoints=model.store(), **options)

    model = PostgresModel(dsn)
    autojump_clock.autojump_threshold = inf
    async with jumping_between_statements(autojump_clock, monkeypatch):
        async with open_service_cluster(3, port=None, version="23.10") as original:
            before = Scene(original, scene.grpc)
            await before.append(6)
            async with before.open() as conn, running(replica(conn, handle_one_partition)):
                await trio.sleep(4)
        if not is_lost:
            await scene.lag(20)
        scene.obstacle = ConnectionRefusedError()
        async with scene.open() as conn, trio.open_nursery() as nursery:
            listener = replica(conn, model.insert)
            nursery.start_soon(partial(expect_raise, listener.run) if is_lost else partial(run_for, listener, 25))
            await trio.sleep(4)
            assert warnings_with(caplog, "continues without knowing")
            if is_lost:
                scene.obstacle = None
                await scene.append(1)
    autojump_clock.autojump_threshold = 0
    assert is_lost or sorted(model.rows()) == list(range(6))


@pytest.mark.slow
@pytest.mark.parametrize("face", [AIO, BLOCKING], ids=["aio", "blocking"])
async def test_a_listener_on_a_follower_raises_in_each_api(face, grpc, store):
    async def handle(_):
        pass

    async def main():
        async with face.block(face.module.open_connection(scene.settings_of(scene.follower))) as conn:
            listener = face.module.Listener(conn, "people", face.function(handle), checkpoints=store)
            with pytest.raises(CheckpointBeyondEnd):
                await face.do(listener.run())

    await store.store("people", LOST["people"])
    async with open_service_cluster(3, version="23.10") as cluster:
        scene = Scene(cluster, grpc)
        await scene.append(4)
        await trio.to_thread.run_sync(face.run, main())


# --- a follower that lags, and a leader that cannot be reached


@pytest.mark.slow
@each_source
@pytest.mark.parametrize("obstacle", [None, "silent"])
async def test_a_follower_that_lags_stops_no_listener(scene, seen, source, obstacle, caplog):
    written = await scene.lag(20)
    scene.obstacle = obstacle
    async with scene.open() as conn:
        listener = await strict(conn, seen, written.position if source else written.last, **source)
        async with run_listeners(listener) as service:
            await listener.catch_up()
            assert await conn.last_number("people") == 3
            await listener.reached(await scene.append(2))
            assert (problem_of(service), len(seen.checkpoints)) == (None, 2)
            assert bool(warnings_with(caplog, "continues without knowing")) == bool(obstacle)
            caplog.clear()
            await trio.sleep(40)
            assert warnings_with(caplog, "") == []
        assert await stays_on_follower(conn, scene)


@each_source
@pytest.mark.parametrize("obstacle", [ConnectionRefusedError(), RuntimeError("secret")], ids=["refused", "bug"])
async def test_an_unreachable_leader_is_asked_again(scene, seen, source, obstacle, caplog):
    scene.obstacle = obstacle
    async with scene.open() as conn, trio.open_nursery() as nursery:
        listener = await strict(conn, seen, **source)
        nursery.start_soon(expect_raise, listener.run)
        await trio.sleep(40)
        assert listener.status.state is ListenerState.LIVE
        assert len(warnings_with(caplog, "continues without knowing")) == 5
        scene.obstacle = None
    assert "secret" not in caplog.text


async def test_closing_the_connection_ends_the_connection_to_the_leader(scene, seen, caplog):
    async def catch_up(listener):
        with pytest.raises(ConnectionClosed):
            await listener.catch_up()

    scene.obstacle = "silent"
    with trio.fail_after(2):
        async with trio.open_nursery() as nursery, scene.open() as conn:
            nursery.start_soon(catch_up, await strict(conn, seen))
            await trio.sleep(1)
    assert not warnings_with(caplog, "may only lag")


# --- without a leader


@each_call
@pytest.mark.parametrize(("source", "restarts"), [({}, True), (FILTERED, True), (LOG, False)])
async def test_it_waits_for_a_leader_and_then_raises(scene, seen, source, restarts, call, *, caplog):
    async with scene.open() as conn, trio.open_nursery() as nursery, scene.without_leader(restarts=restarts):
        listener = await strict(conn, seen, **source)
        nursery.start_soon(expect_raise, getattr(listener, call))
        await trio.sleep(40)
        assert len(warnings_with(caplog, "for a leader")) == 1


async def test_catch_up_waits_if_the_leader_dies_while_it_is_asked(scene, seen):
    scene.obstacle = "silent"
    async with scene.open(connect_timeout=20) as conn, trio.open_nursery() as nursery:
        nursery.start_soon(expect_raise, (await strict(conn, seen)).catch_up)
        await trio.sleep(1)
        async with scene.without_leader():
            await trio.sleep(20)
            scene.obstacle = None


@each_source
async def test_a_listener_whose_node_has_its_checkpoint_needs_no_leader(scene, seen, source):
    written = await scene.append(1)
    await trio.sleep(1)
    async with scene.open() as conn, scene.without_leader():
        listener = await strict(conn, seen, written.position if source else written.last, **source)
        with trio.fail_after(5):
            async with run_listeners(listener):
                await listener.catch_up()


async def test_a_checkpoint_that_is_corrected_during_the_wait_counts(scene, seen, store):
    async with scene.open() as conn, trio.open_nursery() as nursery, scene.without_leader(restarts=True):
        nursery.start_soon((await strict(conn, seen, checkpoints=store)).catch_up)
        await trio.sleep(5)
        await store.store("people", "3@people")


# --- the log ends exactly at the checkpoint


@asynccontextmanager
async def after_losing_the_last_event(version, store):
    async with open_servers(version) as servers:
        lost = [event async for event in servers.conn.read_all()][-2]
        await store.store(ALL, f"{lost.position}@$all")
        await servers.restore()
        yield servers


@pytest.mark.parametrize("version", ["4.1.1", "23.10", "26.1"])
@pytest.mark.parametrize("source", [LOG, FILTERED], ids=["log", "filtered"])
async def test_the_loss_of_only_the_event_at_the_checkpoint_is_noticed(autojump_clock, version, source, seen, store):
    async with after_losing_the_last_event(version, store) as servers:
        listener = listen(servers.conn, seen, checkpoints=store, **source)
        await expect_raise(listener.catch_up)
        await expect_raise(listener.run)
