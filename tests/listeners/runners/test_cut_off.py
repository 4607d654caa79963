"""A replica that has lost the event store, but not PostgreSQL, leaves its work to the others."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.listeners.partitions.partitioned import owned
from tests.sessions.steps import GRPC, TCP
from tests.support.helpers import new_events
from tests.support.listening import listen, running
from tests.support.read_models import PostgresModel, until
from tests.support.service_user import open_service_node
from trio_extreme import ListenerState, open_connection

pytestmark = [pytest.mark.postgres, pytest.mark.service_user]

kinds = pytest.mark.parametrize(
    "options", [{"standby": True}, {"partitions": 4, "key": lambda event: event.number}], ids=["standby", "partitions"]
)


@pytest.fixture(params=[TCP, GRPC])
async def node(request):
    async with open_service_node(port=None, version=request.param) as opened:
        yield opened


class Network:
    """The way of one replica to the node."""

    def __init__(self, node):
        self.is_cut = False
        self._node, self._streams = node, []

    async def connect(self, host, port):
        if self.is_cut:
            raise ConnectionRefusedError
        self._streams.append(await self._node.connect(host, port))
        return self._streams[-1]

    async def cut(self):
        self.is_cut = True
        for stream in self._streams:
            await trio.aclose_forcefully(stream)


@asynccontextmanager
async def two_replicas(conn, node, model, options):
    network = Network(node)
    async with open_connection(node.settings.replace(max_reconnect_delay=0.1), connect=network.connect) as far:
        first, second = (
            listen(each, model.insert, checkpoints=model.store(timeout=1.5), **options) for each in (far, conn)
        )
        async with running(first):
            await first.reached(await conn.append("people", new_events(10)))
            yield network, first, second


@kinds
async def test_a_healthy_replica_takes_over_and_the_other_comes_back(conn, node, dsn, options, caplog):
    model = PostgresModel(dsn)
    async with two_replicas(conn, node, model, options) as (network, first, second):
        async with running(second):
            await network.cut()
            with trio.fail_after(15):
                await second.reached(await conn.append("people", new_events(30)))
            assert first.status.state is ListenerState.OFFLINE
            assert caplog.text.count("has had no server for 1.5 s, and leaves its") == 1
            network.is_cut = False
            await until(lambda: owned(first) or first.status.state is ListenerState.WAITING)
        await first.reached(await conn.append("people", new_events(10)))
    assert model.rows() == list(range(50))


@kinds
async def test_a_paused_replica_keeps_the_others_paused(conn, node, dsn, options):
    model = PostgresModel(dsn)
    async with two_replicas(conn, node, model, options) as (network, first, second), running(second):
        await first.pause()
        await network.cut()
        written = await conn.append("people", new_events(10))
        await trio.sleep(3)
        assert len(model.rows()) == 10
        first.resume()
        with trio.fail_after(15):
            await second.reached(written)


@kinds
@pytest.mark.parametrize("node", [GRPC], indirect=True)
async def test_behind_a_proxy_the_failing_check_of_the_server_counts(node, dsn, options, caplog):
    model = PostgresModel(dsn)
    settings = node.settings.replace(heartbeat_interval=0.2, heartbeat_timeout=0.5, max_reconnect_delay=0.1)
    async with open_connection(settings, connect=node.faults.proxy().connect) as conn:
        listener = listen(conn, model.insert, checkpoints=model.store(timeout=1.5), **options)
        async with running(listener):
            await listener.reached(await conn.append("people", new_events(5)))
            with node.faults.kill():
                await until(lambda: "has had no server" in caplog.text)
                assert conn.is_connected
            await listener.reached(await conn.append("people", new_events(5)))
    assert model.rows() == list(range(10))
