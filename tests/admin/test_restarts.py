"""Restarts of all groups and of all projections: they wait, end in time, and are never sent twice."""

import asyncio
from contextlib import asynccontextmanager
from itertools import cycle

import pytest
import trio

from tests.cli.shell import Server
from tests.support.administering import PROTOCOLS, admin_of, http2_only
from tests.support.other_clients import create_as_other_clients
from tests.support.other_servers import switched_on
from tests.support.projecting import place, query
from tests.support.web_server import WebServer, told
from trio_extreme import (
    START,
    AccessDenied,
    Credentials,
    NewEvent,
    NotReady,
    OutcomeUnknown,
    PersistentSettings,
    ProjectionFaulted,
    ProjectionsNotRunning,
    ReadOnly,
    Settings,
    Unsupported,
    aio,
    blocking,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import User, open_cluster, open_node
from trio_extreme.embedded.requests.restarts import Restarts
from trio_extreme.net.http import Request, Response

protocols = pytest.mark.parametrize("protocol", PROTOCOLS)
kinds = pytest.mark.parametrize("kind", ["groups", "projections"])
ACCEPTED = told("Restarting")


@pytest.fixture
def begun(monkeypatch, autojump_clock):
    """For each request to restart that has reached a leader, whether it was accepted."""
    outcomes = []
    begin = Restarts.begin

    def record(self):
        outcomes.append(begin(self))
        return outcomes[-1]

    monkeypatch.setattr(Restarts, "begin", record)
    return outcomes


@asynccontextmanager
async def opened(protocol, version="26.1", seconds=3, **settings):
    with switched_on(version, restarts_for=seconds):
        async with (
            open_node(port=None, version=version, projections=True, users={"jane": User("changeit")}) as node,
            open_connection(node.settings, connect=node.connect) as conn,
            admin_of(node, protocol, **settings) as admin,
        ):
            await conn.create_persistent("jobs", "work", PersistentSettings(start_from=START))
            yield node, conn, admin


def restart(admin, kind, **options):
    return getattr(admin, f"restart_{kind}")(**options)


def listing(kind, status=None, mode="Continuous"):
    if kind == "groups":
        return told([{"eventStreamId": "jobs", "groupName": "work", "status": status or "Live"}])
    return told({"projections": [{"name": "work", "mode": mode, "status": status or "Running"}]})


async def restart_at(server, kind):
    async with open_admin(Settings(http_host="db"), connect=server.connect) as admin:
        await restart(admin, kind)


@protocols
async def test_consumers_rejoin_and_only_a_group_stored_with_minus_one_loses_events(protocol, begun):
    async with opened(protocol) as (_, conn, admin):
        await create_as_other_clients(conn, "jobs", "late")
        await conn.append("jobs", NewEvent("Waiting"))
        async with conn.subscribe_persistent("jobs", "work") as events:
            assert (await anext(events)).type == "Waiting"
            await admin.restart_groups()
            await conn.append("jobs", NewEvent("New"))
            assert [(await anext(events)).type for _ in range(2)] == ["Waiting", "New"]
        async with conn.subscribe_persistent("jobs", "late") as events:
            assert (await anext(events)).type == "New"


@pytest.mark.slow
@protocols
async def test_projections_come_back_as_they_were(protocol, begun):
    async with opened(protocol) as (node, conn, admin):
        await admin.create_projection("p", query(""))
        await admin.disable_projection("$streams")
        await place(conn, node, "order-1", 1, 2)
        await admin.restart_projections()
        assert [one.name for one in await admin.projections() if not one.is_running] == ["$streams"]
        await place(conn, node, "order-1", 4)
        assert (await admin.projection_state("p"), begun) == ({"total": 7}, [True])


@kinds
@protocols
async def test_a_restart_follows_another(kind, protocol, begun):
    async with opened(protocol) as (_, _, admin):
        start = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(restart, admin, kind)
        assert (begun.count(True), False in begun, trio.current_time() - start >= 6) == (2, True, True)


@protocols
async def test_projections_that_were_loading_are_awaited(protocol, begun):
    async with opened(protocol) as (_, _, admin):
        with trio.move_on_after(1):
            await admin.restart_projections()
        await admin.restart_projections()
        assert {one.status for one in await admin.projections()} == {"Running"}


@kinds
@protocols
async def test_a_restart_that_does_not_finish_ends_in_time(kind, protocol, begun):
    async with opened(protocol, seconds=1000) as (node, _, admin):
        for error in (OutcomeUnknown, NotReady):
            node.faults.pause(10)
            with trio.fail_after(30.01), pytest.raises(error):
                await restart(admin, kind)
        assert begun.count(True) == 1


@kinds
@protocols
async def test_only_admins_and_operators_may_restart(kind, protocol, begun):
    async with opened(protocol) as (_, _, admin):
        with pytest.raises(AccessDenied):
            await restart(admin, kind, credentials=Credentials("jane", "changeit"))
        await restart(admin, kind, credentials=Credentials("ops", "changeit"))
        assert begun == [True]


@kinds
async def test_read_only_settings_send_nothing(kind, nursery):
    async with open_admin(Settings(read_only=True), connect=WebServer(nursery).connect) as admin:
        with pytest.raises(ReadOnly):
            await restart(admin, kind)


@kinds
@pytest.mark.parametrize("version", ["4.1.1", "5.0"])
async def test_old_servers_cannot_restart(kind, version, begun):
    async with opened("http", version) as (_, _, admin):
        with pytest.raises(Unsupported, match=r"since 20\.10"):
            await restart(admin, kind)


async def test_20_10_restarts_groups_only_over_its_web_interface(begun):
    async with opened("grpc", "20.10") as (node, _, admin):
        with pytest.raises(Unsupported, match=r"since 21\.10"):
            await admin.restart_groups()
        async with open_admin(node.connection_string, connect=node.connect) as with_web:
            await with_web.restart_groups()
        assert begun == [True]


@protocols
async def test_a_server_without_projections(protocol, autojump_clock):
    async with open_node(port=None, version="26.1") as node, admin_of(node, protocol) as admin:
        with pytest.raises(ProjectionsNotRunning):
            await admin.restart_projections()


@pytest.mark.parametrize(("version", "statuses"), [("5.0", [404, 405]), ("23.10", [415, 200])])
async def test_the_node_answers_a_request_without_a_content_type_like_servers(version, statuses, begun):
    headers = (("authorization", "Basic YWRtaW46Y2hhbmdlaXQ="), ("content-length", "0"))
    requests = [Request("POST", f"/{page}/restart", headers) for page in ("projections", "subscriptions")]
    async with opened("http", version) as (node, _, _):
        assert [node.web.answer(request).status for request in requests] == statuses


@kinds
@protocols
async def test_a_restart_without_an_answer_is_not_sent_again(kind, protocol, begun, monkeypatch):
    begin = Restarts.begin

    def begin_and_hang_up(self):
        node.faults.restart()
        return begin(self)

    monkeypatch.setattr(Restarts, "begin", begin_and_hang_up)
    async with opened(protocol) as (node, _, admin):
        with pytest.raises(OutcomeUnknown):
            await restart(admin, kind)
        assert begun == [True]


@pytest.mark.parametrize(("kind", "status"), [("groups", "NotReady"), ("projections", "Stopped")])
async def test_lists_that_fail_or_are_never_answered_are_repeated(kind, status, nursery, autojump_clock):
    answers = [None, listing(kind), ACCEPTED, None, b"", Response(404), listing(kind, status), listing(kind)]
    server = WebServer(nursery, *answers)
    with trio.fail_after(5):
        await restart_at(server, kind)
    assert len(server.streams) == len(answers)
    await server.assert_all_closed()


async def test_a_slow_network_gets_enough_time(begun):
    async def connect(host, port):
        await trio.sleep(2)
        return await node.connect(host, port)

    async with (
        opened("http", "23.10") as (node, _, _),
        open_admin(node.settings.replace(connect_timeout=5), connect=connect) as admin,
    ):
        await admin.restart_groups()
    assert begun == [True]


async def test_transient_projections_are_not_awaited(nursery, autojump_clock):
    server = WebServer(nursery, listing("projections", mode="Transient"), ACCEPTED, told({"projections": []}))
    await restart_at(server, "projections")


async def test_only_a_new_fault_is_an_error(nursery, autojump_clock):
    faulted = listing("projections", "Faulted")
    await restart_at(WebServer(nursery, faulted, ACCEPTED, faulted), "projections")
    with pytest.raises(ProjectionFaulted, match="work"):
        await restart_at(WebServer(nursery, listing("projections"), ACCEPTED, faulted), "projections")


async def test_the_end_of_the_block_ends_the_wait(begun):
    async def wait(admin):
        with trio.fail_after(2), pytest.raises(OutcomeUnknown):
            await admin.restart_groups()

    async with opened("http") as (node, _, _), trio.open_nursery() as nursery, admin_of(node, "http") as admin:
        nursery.start_soon(wait, admin)
        await trio.sleep(1)


@protocols
@pytest.mark.parametrize("is_electing", [False, True])
async def test_a_restart_reaches_the_leader(protocol, is_electing, begun):
    async with open_cluster(port=None, version="23.10") as cluster:
        nodes = [f"{node.host}:{node.http_port}" for node in cluster.replicas]
        settings = Settings(nodes=nodes, grpc=protocol == "grpc", username="admin", password="changeit")
        async with open_connection(settings, connect=cluster.connect) as conn:
            await create_as_other_clients(conn, "jobs", "work")
            await conn.append("jobs", NewEvent("Waiting"))
        if is_electing:
            cluster.kill(cluster.master)
        async with open_admin(
            settings, connect=http2_only(cluster.connect) if settings.grpc else cluster.connect
        ) as admin:
            await admin.restart_groups()
            assert ((await admin.group("jobs", "work")).waiting, begun) == (0, [True])


async def test_a_load_balancer_is_asked_until_it_leads_to_the_leader(begun):
    async def connect(host, _):
        if host != "balancer":
            raise ConnectionRefusedError
        node = next(turns)
        return await cluster.connect(node.host, node.http_port)

    async with open_cluster(port=None, version="23.10") as cluster:
        turns = cycle([*cluster.replicas * 4, cluster.master])
        async with open_admin("esdb://admin:changeit@balancer:2113?tls=false", connect=http2_only(connect)) as admin:
            # There is no pause between the attempts, only the one before the poll.
            with trio.fail_after(0.25):
                await admin.restart_groups()
    assert begun == [True]


@pytest.mark.slow
def test_the_asyncio_and_blocking_apis():
    async def use_asyncio():
        async with aio.open_admin(url) as admin:
            await admin.restart_groups()
            await admin.restart_projections()
            return await admin.ensure_projection("p", query(""), engine=2, watch=0)

    server = Server(version="26.1", projections=True)
    url = f"esdb://admin:changeit@127.0.0.1:{server.http_port}?tls=false"
    try:
        with blocking.open_admin(url) as admin:
            admin.create_projection("p", query(""), engine=2, watch=0)
            admin.restart_groups()
            admin.restart_projections()
        assert asyncio.run(use_asyncio()) == "unchanged"
    finally:
        server.stop()
