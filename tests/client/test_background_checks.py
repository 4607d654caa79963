"""The library's own checks use up no planned fault, and none of their errors ends a connection or a listener."""

from unittest.mock import AsyncMock

import pytest
import trio

from tests.sessions.steps import always_both_protocols
from tests.support.listening import Seen, listen, running
from tests.support.service_user import SERVICE, open_service_cluster
from trio_extreme import ALL, Handlers, MemoryCheckpoints, NewEvent, OutcomeUnknown, Settings, open_connection

pytestmark = pytest.mark.usefixtures("autojump_clock")

LOGIN = {"username": SERVICE.login, "password": "changeit"}
AS_SERVICE = pytest.mark.service_user


def seeds_of(cluster):
    return [(node.host, node.http_port) for node in cluster.nodes]


def hits_of(node):
    return [entry.details for entry in node.faults.history if entry.details.startswith("hit")]


@pytest.mark.parametrize("grpc", [False, True], ids=["tcp", "grpc"])
async def test_the_check_of_the_leader_leaves_a_fault_to_the_next_append(grpc):
    async with open_service_cluster(3, port=None, version="23.10") as cluster:
        leader = await cluster.wait_for_master()
        settings = Settings(nodes=seeds_of(cluster), grpc=grpc, operation_timeout=1, **LOGIN)
        async with open_connection(settings, connect=cluster.connect) as conn:
            leader.faults.drop_reply()
            await trio.sleep(30)
            with pytest.raises(OutcomeUnknown):
                await conn.append("orders", NewEvent("Placed"))


@always_both_protocols
# Only an admin may read a category that has no event yet.
@pytest.mark.parametrize(
    "stream", [pytest.param("people", marks=AS_SERVICE), "$ce-people", pytest.param(ALL, marks=AS_SERVICE)]
)
async def test_the_checks_of_paused_and_standby_listeners_leave_a_fault_too(conn, node, stream):
    options = {"checkpoints": MemoryCheckpoints(), "standby": True}
    paused = listen(conn, Seen(), stream, paused=True, **options)
    async with running(paused), running(listen(conn, Seen(), stream, **options)):
        node.faults.drop_reply()
        await trio.sleep(70)
        assert (hits_of(node), paused.status.lag_events is None) == ([], False)
        await conn.last_number("people")
        assert len(hits_of(node)) == 1


@pytest.mark.parametrize("grpc", [False, True], ids=["tcp", "grpc"])
@pytest.mark.parametrize("function", ["connect", "endpoint_map"])
async def test_an_error_of_the_programs_function_ends_neither_the_connection_nor_its_checks(function, grpc, caplog):
    def fail_if(name):
        if name in broken:
            raise LookupError("the secret 4111")

    async def connect(host, port):
        fail_if("connect")
        return await cluster.connect(host, port)

    def endpoint_map(host, port):
        fail_if("endpoint_map")
        return host, port

    broken = set()
    caplog.set_level("DEBUG", "trio_extreme.connection")
    async with open_service_cluster(3, port=None, version="23.10") as cluster:
        await cluster.wait_for_master()
        settings = Settings(nodes=seeds_of(cluster), grpc=grpc, mode="replica", endpoint_map=endpoint_map, **LOGIN)
        async with open_connection(settings, connect=connect) as conn:
            port = (await anext(conn.changes())).port
            broken.add(function)
            cluster.isolate(next(node for node in cluster.nodes if port in (node.port, node.http_port)))
            await trio.sleep(60)
            assert (await conn.last_number("people"), conn.statistics().reconnects) == (None, 0)
            broken.clear()
            await trio.sleep(60)
            assert conn.statistics().reconnects == 1
    assert "failed with LookupError" in caplog.text
    assert "4111" not in caplog.text


async def test_one_seed_that_the_programs_function_rejects_does_not_hide_the_others():
    async def connect(host, port):
        if port in rejected:
            raise LookupError
        return await cluster.connect(host, port)

    rejected = []
    async with open_service_cluster(5, port=None, version="23.10") as cluster:
        leader = await cluster.wait_for_master()
        settings = Settings(nodes=seeds_of(cluster), mode="replica", **LOGIN)
        async with open_connection(settings, connect=connect) as conn:
            port = (await anext(conn.changes())).port
            (own,) = [node for node in cluster.nodes if node.port == port]
            rejected += [node.http_port for node in cluster.nodes if node not in (own, leader)]
            cluster.isolate(own)
            await trio.sleep(25)
            assert conn.statistics().reconnects == 1


async def test_a_mock_of_handlers_gets_the_events_of_a_standby_listener(conn):
    handlers = AsyncMock(spec=Handlers)
    async with running(listener := listen(conn, handlers, standby=True)):
        await listener.reached(await conn.append("people", NewEvent("Born")))
    assert handlers.call_count == 1


@pytest.mark.parametrize("stream", ["$ce-people", ALL])
async def test_a_connection_whose_reads_are_replaced_does_not_end_a_paused_listener(conn, monkeypatch, stream):
    def fail(*_, **__):
        calls.append(trio.current_time())
        raise LookupError

    calls = []
    for name in ("head", "last_number", "read_stream"):
        monkeypatch.setattr(type(conn), name, fail)
    async with running(listener := listen(conn, Seen(), stream, paused=True)):
        await trio.sleep(70)
        assert (len(calls) > 60, listener.status.lag_events) == (True, None)
