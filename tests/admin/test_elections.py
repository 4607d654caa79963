"""During an election, `Admin` waits for the leader, but never repeats a change that may have been made."""

import pytest
import trio

from tests.admin.clusters import ADDRESSES, READY, REDIRECT, SEEDS
from tests.support.administering import REPLAY, URL, http2_only
from tests.support.grpc_server import Answer, GrpcServer
from tests.support.web_server import WebServer, refusing, told
from trio_extreme import (
    ConnectFailed,
    ConnectionClosed,
    NotReady,
    OutcomeUnknown,
    ProjectionsNotRunning,
    ServerError,
    Settings,
    open_admin,
    open_connection,
)
from trio_extreme.browsing import PATH, make_page
from trio_extreme.embedded import open_cluster, open_node
from trio_extreme.net.http import Request, Response, exchange

pytestmark = pytest.mark.usefixtures("autojump_clock")

SINGLE = "eventstore://admin:changeit@db?tls=false&http_host=db"
NOT_READY = Response(503, (("access-control-allow-headers", "Authorization, ES-ExpectedVersion"),))
CALLS = {"read": lambda admin: admin.groups(), "change": lambda admin: admin.create_user("jane", "secret")}


@pytest.fixture(params=["4.1.1", pytest.param("26.1", marks=pytest.mark.slow)])
async def cluster(request, autojump_clock):
    async with open_cluster(port=None, version=request.param) as opened:
        yield opened


def open_for(cluster):
    return open_admin(ADDRESSES[cluster.nodes[0].version.removesuffix(".0")], connect=cluster.connect)


async def test_the_followers_of_a_killed_node_answer_500_and_then_503(cluster):
    follower = cluster.replicas[0]
    cluster.kill()
    login = (("authorization", "Basic YWRtaW46Y2hhbmdlaXQ="),)
    statuses = []
    for _ in range(3):
        async with await cluster.connect("", follower.http_port) as stream:
            statuses.append((await exchange(stream, "localhost", Request("GET", "/subscriptions", login))).status)
        await trio.sleep(0.6)
    assert statuses == [500, 503, 200]


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("fault", ["resign", "kill"])
@pytest.mark.parametrize("delay", [0, 0.7])
async def test_a_call_waits_for_the_next_leader(cluster, call, fault, delay):
    getattr(cluster, fault)()
    await trio.sleep(delay)
    async with open_for(cluster) as admin:
        await CALLS[call](admin)
        assert 1 <= trio.current_time() < 1.6
        assert ("jane" in [user.login for user in await admin.users()]) == (call == "change")


@pytest.mark.parametrize("call", CALLS)
async def test_a_call_waits_at_the_address_of_one_node(cluster, call):
    follower = cluster.replicas[0]
    cluster.resign()
    async with open_admin(follower.settings, connect=cluster.connect) as admin:
        await CALLS[call](admin)


@pytest.mark.slow
@pytest.mark.parametrize("call", CALLS)
async def test_a_leader_that_was_unreachable_is_tried_again_if_there_is_no_other_way(call):
    async with open_cluster(port=None, version="26.1") as cluster:
        follower = cluster.replicas[0]
        cluster.master.faults.refuse(0.1)
        async with open_admin(follower.connection_string, connect=http2_only(cluster.connect)) as admin:
            await CALLS[call](admin)
    assert trio.current_time() < 1


@pytest.mark.parametrize("call", CALLS)
async def test_without_a_majority_a_call_raises_not_ready_after_operation_timeout(cluster, call):
    survivor = cluster.replicas[0]
    cluster.kill(cluster.replicas[1])
    cluster.kill()
    await trio.sleep(1)
    async with open_admin(survivor.settings.replace(operation_timeout=2), connect=cluster.connect) as admin:
        with pytest.raises(NotReady):
            await CALLS[call](admin)
    assert trio.current_time() == 3


async def test_the_page_for_browsers_does_not_wait(cluster):
    node = cluster.replicas[0]
    async with open_connection(node.settings, connect=cluster.connect) as conn, open_for(cluster) as admin:
        cluster.resign()
        response = await make_page(conn, admin)(Request("GET", f"{PATH}view/groups", (("host", "localhost"),)))
        assert (response.status, trio.current_time()) == (502, 0)


@pytest.mark.parametrize("version", ADDRESSES)
async def test_a_wrong_address_and_missing_projections_fail_at_once(version):
    async with open_node(port=None, version=version) as node:
        async with open_admin(node.settings, connect=node.connect) as admin:
            with pytest.raises(ProjectionsNotRunning):
                await admin.ensure_projection("p", "fromAll()")
        async with open_admin(ADDRESSES[version], connect=refusing(node.settings)) as admin:
            with pytest.raises(ConnectFailed):
                await admin.groups()
    assert trio.current_time() == 0


@pytest.mark.parametrize("refusal", [NOT_READY, Response(503, (("retry-after", "5"),))])
async def test_a_change_that_a_server_refused_is_sent_again(nursery, refusal):
    server = WebServer(nursery, refusal, Response(200))
    async with open_admin(SINGLE, connect=server.connect) as admin:
        await admin.enable_projection("p")
    assert len(server.requests) == 2


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (Response(503, (), b"upstream connect error or disconnect/reset before headers"), NotReady),
        (Response(500), OutcomeUnknown),
        (Response(502), OutcomeUnknown),
        (b"", OutcomeUnknown),
        (None, OutcomeUnknown),
    ],
)
async def test_a_change_that_may_have_been_made_ends_the_waiting(nursery, answer, error):
    server = WebServer(nursery, NOT_READY, answer, Response(200))
    async with open_admin(SINGLE, connect=server.connect) as admin:
        with pytest.raises(error):
            await admin.enable_projection("p")
    assert len(server.addresses) == 2


@pytest.mark.parametrize(
    ("answer", "is_repeated"),
    [
        (Answer(status="UNAVAILABLE", details="Server Is Not Ready"), True),
        (Answer(status="UNAVAILABLE", details="Server not ready"), True),
        (Answer(http_status=503), False),
    ],
)
async def test_over_grpc_only_the_refusals_of_a_server_repeat_a_change(nursery, answer, is_repeated):
    server = GrpcServer(nursery, {REPLAY: answer})
    async with open_admin(Settings.from_url(URL).replace(operation_timeout=0.1), connect=server.connect) as admin:
        with pytest.raises(NotReady):
            await admin.replay_parked("s", "g")
    assert len(server.requests) == 1 + is_repeated


async def test_a_read_outlasts_a_node_that_restarts_during_the_election(nursery):
    server = WebServer(nursery, Response(500), Response(502), b"", Response(503), told([]))
    async with open_admin(SINGLE, connect=server.connect) as admin:
        assert await admin.groups() == []


async def test_an_error_that_the_server_explains_is_raised_at_once(nursery):
    async with open_admin(SINGLE, connect=WebServer(nursery, Response(500, (), b"no")).connect) as admin:
        with pytest.raises(ServerError, match="500: no"):
            await admin.groups()


async def test_a_redirect_to_a_dead_leader_is_waited_out(nursery):
    server = WebServer(nursery, READY, REDIRECT, READY, told([]))

    async def connect(host, port):
        return await (refusing(SEEDS) if host == "a" else server.connect)(host, port)

    async with open_admin(SEEDS, connect=connect) as admin:
        assert await admin.groups() == []


async def test_the_watch_after_a_change_waits_no_longer_than_it_was_told(nursery, caplog):
    server = WebServer(nursery, Response(201), *[Response(500)] * 20)
    async with open_admin(SINGLE, connect=server.connect) as admin:
        await admin.create_projection("p", "fromAll()", watch=0.5)
    assert trio.current_time() == 0.5
    assert caplog.text.count("it is unknown whether projection 'p' has faulted") == 1


async def test_the_end_of_the_block_ends_the_waiting(nursery):
    async def call():
        with pytest.raises(ConnectionClosed):
            await admin.groups()

    server = WebServer(nursery, NOT_READY)
    async with trio.open_nursery() as calls, open_admin(SINGLE, connect=server.connect) as admin:
        calls.start_soon(call)
        await trio.sleep(0.01)


async def test_a_follower_confirms_no_change_that_the_next_leader_lacks():
    async def isolate_once_written():
        while old._service.accounts.find("jane") is None:  # noqa: ASYNC110 - the node announces no change
            await trio.sleep(0.0001)
        cluster.isolate(old)

    async with open_cluster(port=None) as cluster:
        old = cluster.master
        async with open_admin(cluster.replicas[0].settings, connect=cluster.connect) as admin:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(isolate_once_written)
                with pytest.raises(OutcomeUnknown):
                    await admin.create_user("jane", "secret")
            await cluster.wait_for_master()
            assert "jane" not in [user.login for user in await admin.users()]
