"""With a gRPC address, `Admin` needs no HTTP/1.1, gives the same results and errors, and loses nothing that worked."""

from itertools import cycle
from random import Random

import pytest
import trio

from tests.grpc.client import open_client, proposed
from tests.support.administering import PROTOCOLS, admin_of, http2_only
from tests.support.helpers import new_events
from tests.support.web_server import WebServer, told
from trio_extreme import (
    END,
    START,
    AccessDenied,
    ConnectFailed,
    Credentials,
    GroupNotFound,
    InvalidArgument,
    NakAction,
    NotReady,
    PersistentSettings,
    Position,
    Settings,
    TrioExtremeError,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import open_cluster, open_node

pytestmark = pytest.mark.usefixtures("autojump_clock")

COUNT = """fromAll().foreachStream().when({
    $init: () => ({n: 0, odd: [0.1, -0, 2 ** 60, 1e21, null, true, "é", {}]}), happened: s => { s.n++; },
}).transformBy(s => s.n)"""
JANE, WRONG = Credentials("jane", "secret"), Credentials("admin", "wrong")
USERS = (None, JANE, WRONG, Credentials("ops", "changeit"), Credentials(token="unknown"))


def calls(admin):
    """Yield every method's call, as a function of the credentials."""
    for login in ("john", "Perić", "a/b %20"):
        yield lambda who, login=login: admin.user(login, credentials=who)
        yield lambda who, login=login: admin.disable_user(login, credentials=who)
        yield lambda who, login=login: admin.create_user(login, "1", full_name="J", groups=["g"], credentials=who)
        yield lambda who, login=login: admin.create_user(login, "2", credentials=who)
        yield lambda who, login=login: admin.user(login, credentials=who)
    yield lambda who: admin.update_user("john", full_name="K", groups=["h"], credentials=who)
    yield lambda who: admin.disable_user("john", credentials=who)
    yield lambda who: admin.users(credentials=who)
    yield lambda who: admin.enable_user("john", credentials=who)
    yield lambda who: admin.reset_password("john", "3", credentials=who)
    yield lambda who: admin.change_password("john", current="wrong", new="4")
    yield lambda who: admin.change_password("john", current="3", new="3")
    yield lambda who: admin.delete_user("john", credentials=who)
    yield lambda who: admin.user("$current", credentials=None if who and who.token else who)
    yield lambda who: admin.groups(credentials=who)
    yield lambda who: admin.groups("none", credentials=who)
    for stream in ("jobs", "none", "Perić"):
        yield lambda who, stream=stream: admin.group(stream, "work", credentials=who)
        yield lambda who, stream=stream: admin.replay_parked(stream, "work", stop_at=0, credentials=who)
        yield lambda who, stream=stream: admin.replay_parked(stream, "work", credentials=who)
    for name in ("count", "count", "é/ %20"):
        yield lambda who, name=name: admin.create_projection(name, COUNT, credentials=who)
    for name in ("count", "none", "é/ %20"):
        yield lambda who, name=name: admin.projection_state(name, partition="jobs", credentials=who)
        yield lambda who, name=name: admin.projection_result(name, partition="jobs", credentials=who)
        yield lambda who, name=name: admin.projection_state(name, credentials=who)
        yield lambda who, name=name: admin.update_projection(name, "fromAll(", emit=False, credentials=who)
        yield lambda who, name=name: admin.update_projection(name, COUNT, emit=True, credentials=who)
        for verb in ("abort", "enable", "disable", "reset"):
            yield lambda who, name=name, verb=verb: getattr(admin, f"{verb}_projection")(name, credentials=who)
            yield lambda who, name=name: admin.projection(name, credentials=who)
    yield lambda who: admin.delete_projection("count", delete_checkpoint_stream=True, credentials=who)
    yield lambda who: admin.projections(credentials=who)


async def outcomes(version, protocol, user, *, projections):
    found = []
    async with (
        open_node(port=None, version=version, projections=projections, now=lambda: 0, random=Random(1)) as node,
        open_connection(node.connection_string, connect=node.connect) as conn,
        admin_of(node, protocol) as admin,
    ):
        await admin.create_user("jane", "secret")
        await conn.append("jobs", new_events(2))
        await conn.create_persistent("jobs", "work", PersistentSettings(start_from=0, max_retry_count=3))
        async with conn.subscribe_persistent("jobs", "work", in_flight=1) as events:
            await events.nak(await anext(events), action=NakAction.PARK)
            for call in calls(admin):
                await trio.sleep(0.1)
                try:
                    found.append(repr(await call(user)))
                except TrioExtremeError as error:
                    found.append(f"{type(error).__name__}: {error}")
    return found


@pytest.mark.parametrize(
    ("version", "user", "projections"),
    [
        ("26.1", None, True),
        *(
            pytest.param(version, user, projections, marks=pytest.mark.long)
            for version, user, projections in [("22.10", None, True), ("23.10", None, False)]
        ),
        *(pytest.param("23.10", user, True, marks=pytest.mark.long) for user in USERS),
    ],
)
@pytest.mark.slow
async def test_results_and_errors_are_the_same_over_both_protocols(version, user, projections):
    over_http, over_grpc = [await outcomes(version, protocol, user, projections=projections) for protocol in PROTOCOLS]
    different = [pair for pair in zip(over_http, over_grpc, strict=True) if pair[0] != pair[1]]
    assert not different, "\n".join(line for pair in different for line in pair)
    assert len(set(over_http)) > 10


# --- what only HTTP can say


async def test_an_empty_state_is_told_from_none_where_there_is_a_web_interface():
    async with open_node(port=None, version="26.1", projections=True) as node:
        async with open_admin(node.connection_string, connect=node.connect) as admin:
            await admin.create_projection("empty", "fromStream('$projections-$all').when({$any: () => ({})})")
            assert await admin.projection_state("empty") == {}
            assert await admin.projection_state("$streams") is None
        async with admin_of(node, "grpc") as admin:
            assert await admin.projection_state("empty") is None


async def test_the_user_of_a_token_is_found_where_there_is_a_web_interface():
    token = Credentials(token="a.b.c")
    async with open_node(port=None, version="26.1", tokens={"a.b.c": "ops"}) as node:
        async with open_admin(node.connection_string, connect=node.connect) as admin:
            assert (await admin.user("$current", credentials=token)).login == "ops"
        async with admin_of(node, "grpc") as admin:
            with pytest.raises(InvalidArgument, match="gRPC cannot tell whose token this is"):
                await admin.user("$current", credentials=token)


async def test_an_operator_can_compare_queries_only_where_there_is_a_web_interface():
    ops = Credentials("ops", "changeit")
    query = "fromStream('s').when({})"
    async with open_node(port=None, version="26.1", projections=True) as node:
        async with open_admin(node.connection_string, connect=node.connect) as admin:
            assert await admin.ensure_projection("p", query, credentials=ops) == "created"
            assert await admin.ensure_projection("p", query, credentials=ops) == "unchanged"
        async with admin_of(node, "grpc") as admin:
            with pytest.raises(AccessDenied, match=r"the right to read '\$projections-p'"):
                await admin.ensure_projection("p", query, credentials=ops)


# --- addresses that worked over HTTP


@pytest.mark.parametrize(("changes", "address"), [({"http_port": 81}, ("db", 81)), ({"http_host": "w"}, ("w", 443))])
async def test_a_web_interface_that_the_settings_name_is_used(nursery, changes, address):
    server = WebServer(nursery, told([]))
    async with open_admin(Settings.from_url("esdb://db:443?tls=false", **changes), connect=server.connect) as admin:
        assert await admin.groups() == []
    assert server.addresses == [address]


async def test_the_web_interface_is_used_if_the_port_has_no_grpc():
    async with open_node(port=None, version="5.0") as node:
        url = "esdb://admin:changeit@db:2113?tls=false"
        async with open_admin(url, connect=node.connect) as admin:
            await admin.create_user("jane", "secret")
        async with open_admin(url, connect=http2_only(node.connect)) as admin:
            with pytest.raises(ConnectFailed, match="listing users: could not connect to db:2113"):
                await admin.users()


async def test_the_usual_web_port_is_used_if_the_grpc_port_is_closed():
    async with open_node(port=None, version="26.1") as node:
        settings = Settings(host="db", port=443, grpc=True, username="admin", password="changeit")
        async with open_admin(settings, connect=node.connect) as admin:
            assert await admin.groups() == []


async def test_an_address_with_the_usual_tcp_port_speaks_grpc():
    async with open_node(port=None, version="26.1") as node:
        connect = http2_only(lambda host, _: node.connect(host, node.http_port))
        async with open_admin("esdb://admin:changeit@db:1113?tls=false", connect=connect) as admin:
            assert await admin.groups() == []


async def test_settings_without_a_port_use_the_usual_web_port(nursery):
    server = WebServer(nursery, told([]))
    async with open_admin(Settings(host="db", grpc=True), connect=server.connect) as admin:
        assert await admin.groups() == []
    assert server.addresses == [("db", 2113)]


async def test_the_web_interface_is_used_without_the_extra_grpc(nursery, monkeypatch):
    monkeypatch.setattr("trio_extreme.admin.nodes.find_spec", lambda _: None)
    async with open_admin("esdb://db:2113?tls=false", connect=WebServer(nursery, told([])).connect) as admin:
        assert await admin.groups() == []


# --- one address that leads to a follower


@pytest.fixture
async def cluster(autojump_clock):
    async with open_cluster(port=None, version="26.1") as cluster:
        await cluster.wait_for_master()
        async with open_connection(cluster.master.settings, connect=cluster.connect) as conn:
            await conn.create_persistent("jobs", "work")
        yield cluster


async def test_a_follower_leads_to_the_leader(cluster):
    async with open_admin(cluster.replicas[0].connection_string, connect=http2_only(cluster.connect)) as admin:
        assert (await admin.group("jobs", "work")).summary.group == "work"
        await admin.replay_parked("jobs", "work")


@pytest.mark.slow
async def test_a_follower_forwards_over_http_if_the_leader_cannot_be_reached(cluster):
    follower = cluster.replicas[0]

    async def connect(host, port):
        if port != follower.http_port:
            await trio.sleep_forever()
        return await follower.connect(host, port)

    async with open_admin(follower.connection_string, connect=connect) as admin:
        assert len(await admin.groups()) == 1
        began = trio.current_time()
        await admin.replay_parked("jobs", "work")
        assert trio.current_time() - began < 1
    async with open_admin(follower.connection_string, connect=http2_only(connect)) as admin:
        assert len(await admin.users()) == 2
        with pytest.raises(NotReady):
            await admin.groups()


async def test_a_balancer_is_asked_until_it_leads_to_the_leader(cluster):
    nodes = cycle(cluster.nodes)

    async def connect(host, port):
        if host != "balancer":
            raise ConnectionRefusedError
        node = next(nodes)
        return await node.connect(host, node.http_port)

    async with open_admin("esdb://admin:changeit@balancer:443?tls=false", connect=http2_only(connect)) as admin:
        for login in "abc":
            await admin.create_user(login, "secret")
            assert len(await admin.groups()) == 1


async def test_another_server_at_the_leaders_address_is_not_changed(cluster):
    follower = cluster.replicas[0]
    async with open_node(port=None, version="26.1") as stranger:

        async def connect(host, port):
            node = follower if port == follower.http_port else stranger
            return await node.connect(host, node.http_port)

        async with open_admin(follower.connection_string, connect=connect) as admin:
            await admin.create_user("jane", "secret")
        async with admin_of(stranger, "grpc") as admin:
            assert [user.login for user in await admin.users()] == ["admin", "ops"]


# --- groups on `$all`


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_a_group_on_the_log_has_positions(protocol):
    async with (
        open_node(port=None, version="26.1") as node,
        open_client(node, "admin:changeit") as client,
        admin_of(node, protocol) as admin,
    ):
        first, last = [Position(*[int(await client.append("jobs", proposed()))] * 2) for _ in range(2)]
        settings = {
            "live_buffer_size": 500,
            "read_batch_size": 20,
            "history_buffer_size": 500,
            "message_timeout_ms": 30_000,
        }
        settings |= {
            "consumer_strategy": "RoundRobin",
            "checkpoint_after_ms": 1000,
            "max_checkpoint_count": 1,
            "min_checkpoint_count": 1,
        }
        only_jobs = {"stream_identifier": {"prefix": ["jobs"]}, "count": {}}
        starts = {
            "start": {},
            "end": {},
            "position": {"commit_position": last.commit, "prepare_position": last.prepare},
        }
        for name, start in starts.items():
            source = {name: start, "filter": only_jobs}
            await client.ask("PersistentSubscriptions/Create", group_name=name, all=source, settings=settings)
        consumer = client.call("PersistentSubscriptions/Read")
        await consumer.send(
            {"options": {"all": {}, "group_name": "start", "buffer_size": 1, "uuid_option": {"string": {}}}}
        )
        await consumer.next_answer()
        parked = (await consumer.next_answer())["event"]["event"]["id"]
        await consumer.send({"nack": {"ids": [parked], "action": "Park"}})
        await consumer.next_answer()
        await trio.sleep(3)

        assert [group.group for group in await admin.groups("$all")] == list(starts)
        details = await admin.group("$all", "start")
        assert (details.summary.checkpoint, details.parked) == (first, 1)
        assert details.summary.last_known >= last
        assert [(await admin.group("$all", name)).settings.start_from for name in starts] == [START, END, last]
        await admin.replay_parked("$all", "start")
        await trio.sleep(1)
        assert (await admin.group("$all", "start")).parked == 0
        with pytest.raises(GroupNotFound, match=r"stream '\$all' has no group 'none'"):
            await admin.replay_parked("$all", "none")
