"""Over gRPC, the reads of an `Admin` share a connection, and none of them fails because of that."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from itertools import count, cycle

import pytest
import trio
from trio.testing import MockClock

from tests.admin.clusters import ADDRESSES
from tests.sessions.steps import cancelled_at
from tests.support.administering import LIST, URL, Http2Only
from tests.support.grpc_server import Answer, GrpcServer, answer_with
from trio_extreme import (
    ConnectFailed,
    ConnectionClosed,
    Credentials,
    InvalidArgument,
    NotAuthenticated,
    OperationTimedOut,
    Settings,
    Unsupported,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import open_cluster, open_node

pytestmark = pytest.mark.usefixtures("autojump_clock")

ROUND_TRIP = 1 / 16
BALANCER = "esdb://admin:changeit@balancer:2113?tls=false"


class Line(Http2Only):
    """A connection that counts the bytes it receives, and knows whether it is closed."""

    is_open = True
    received = 0
    #: Called before each write.
    on_send = None

    async def send_all(self, data):
        if self.on_send is not None:
            self.on_send()
        await super().send_all(data)

    async def receive_some(self, max_bytes=None):
        data = await super().receive_some(max_bytes)
        self.received += len(data)
        return data

    async def aclose(self):
        self.is_open = False
        await super().aclose()


class Network:
    """Keeps the connections to `target`, which a test can replace as a load balancer would."""

    def __init__(self, target):
        self.target = target
        self.lines = []

    async def connect(self, host, port):
        self.lines.append(line := Line(await self.target(host, port)))
        return line

    @property
    def open_lines(self):
        return sum(line.is_open for line in self.lines)


@asynccontextmanager
async def admin_on(network, settings):
    async with open_admin(settings, connect=network.connect) as admin:
        yield admin
    assert network.open_lines == 0


@pytest.fixture
async def node(autojump_clock):
    async with open_node(port=None, version="26.1") as opened:
        async with open_connection(opened.settings, connect=opened.connect) as conn:
            await conn.create_persistent("jobs", "work")
        yield opened


@pytest.fixture
def network(node):
    return Network(node.connect)


@pytest.fixture
async def admin(node, network):
    async with admin_on(network, node.settings) as opened:
        yield opened


async def assert_reads(admin):
    assert [group.group for group in await admin.groups("jobs")] == ["work"]


async def read_at_once(admin, reads=100):
    async with trio.open_nursery() as nursery:
        for _ in range(reads):
            nursery.start_soon(assert_reads, admin)


async def seconds_of(call):
    began = trio.current_time()
    await call
    return trio.current_time() - began


async def test_a_later_read_takes_one_round_trip(node, network, admin):
    await admin.users()
    with node.faults.delay(ROUND_TRIP):
        assert await seconds_of(assert_reads(admin)) == ROUND_TRIP
        assert await seconds_of(admin.groups("none")) == ROUND_TRIP
        assert await seconds_of(admin.group("jobs", "work")) == ROUND_TRIP
    assert len(network.lines) == 1


async def test_each_change_has_a_connection_of_its_own(node, network, admin):
    await assert_reads(admin)
    node.faults.half_open()
    await admin.create_user("jane", "secret")
    await admin.disable_user("jane")
    assert [line.is_open for line in network.lines] == [True, False, False]


async def test_a_hundred_reads_at_once_open_one_connection(network, admin):
    await read_at_once(admin)
    assert len(network.lines) == 1


@pytest.mark.slow
async def test_more_reads_than_a_connection_takes(network, admin):
    await read_at_once(admin, 500)
    assert len(network.lines) <= 5


@pytest.mark.parametrize("reads", [1, 100])
@pytest.mark.parametrize("moment", ["before", "while sending"])
@pytest.mark.parametrize("fault", ["kill_connections", "go_away", "half_open", "cut_inside_frame"])
async def test_reads_succeed_after_the_connection_has_ended(node, network, admin, *, fault, moment, reads):
    await assert_reads(admin)
    shared = network.lines[0]

    def strike():
        shared.on_send = None
        getattr(node.faults, fault)()

    if moment == "before":
        strike()
        await trio.sleep(1)
    else:
        shared.on_send = strike
    assert await seconds_of(read_at_once(admin, reads)) <= 1.5
    await assert_reads(admin)
    await trio.sleep(2)
    assert not shared.is_open
    assert network.open_lines == 1


async def test_a_slow_server_keeps_its_connection_and_is_asked_once(node, network, admin):
    await assert_reads(admin)
    with node.faults.delay(0.9):
        assert await seconds_of(assert_reads(admin)) == pytest.approx(0.9)
    assert len(network.lines) == 1


async def test_reads_wait_for_a_server_that_pauses(node, admin):
    await assert_reads(admin)
    node.faults.pause(10)
    assert await seconds_of(read_at_once(admin, 3)) == pytest.approx(10)


async def test_a_read_on_a_very_slow_link_survives_that_a_later_read_gives_up_its_connection(node, admin):
    with node.faults.delay(5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(assert_reads, admin)
            await trio.sleep(6)
            await assert_reads(admin)


async def test_a_silent_connection_is_found_within_a_short_timeout(node, network):
    async with admin_on(network, node.settings.replace(operation_timeout=1)) as admin:
        await assert_reads(admin)
        node.faults.half_open()
        await assert_reads(admin)


async def test_each_read_gets_its_own_error_if_the_server_is_gone(node, admin):
    async def fail(call, action):
        with pytest.raises(ConnectFailed, match=f"^{action}"):
            await call()

    await assert_reads(admin)
    with node.faults.kill():
        for _ in range(2):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(fail, admin.users, "listing users")
                nursery.start_soon(fail, admin.groups, "listing groups")
    await assert_reads(admin)


async def test_a_connection_that_never_opens_holds_up_only_its_own_read(node, network, admin):
    async def connect_and_lose(host, port):
        network.target = node.connect
        return Mute(await node.connect(host, port))

    class Mute(Http2Only):
        async def send_all(self, data):
            await trio.lowlevel.checkpoint()

    async def time_out():
        with pytest.raises(OperationTimedOut):
            await admin.users()

    network.target = connect_and_lose
    async with trio.open_nursery() as reads:
        reads.start_soon(time_out)
        await trio.sleep(1)
        assert await seconds_of(assert_reads(admin)) == node.settings.connect_timeout
        assert await seconds_of(assert_reads(admin)) == 0
    await trio.sleep(0.1)
    assert not network.lines[0].is_open


async def test_a_connection_is_replaced_after_30_seconds_and_closed_without_reads(network, admin):
    for _ in range(10):
        await assert_reads(admin)
        await trio.sleep(4)
    assert [line.is_open for line in network.lines] == [False, True]
    await trio.sleep(30)
    assert network.open_lines == 0


@pytest.mark.parametrize("is_open", [False, True], ids=["opening", "open"])
async def test_a_read_that_is_cancelled_at_any_step_disturbs_no_other(node, network, is_open):
    for step in count(1):
        network.lines.clear()
        async with admin_on(network, node.settings) as admin:
            if is_open:
                await assert_reads(admin)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(assert_reads, admin)
                with cancelled_at(step, of_all=True) as instrument:
                    await admin.users()
            await assert_reads(admin)
            assert len(network.lines) == 1
        if not instrument.reached:
            break


async def test_a_read_that_is_cancelled_within_its_response(node, network, admin):
    for number in range(3):
        await admin.create_user(f"user-{number}", "secret", full_name="x" * 500_000)
    await assert_reads(admin)
    shared = network.lines[-1]
    before = shared.received
    async with trio.open_nursery() as nursery:
        nursery.start_soon(admin.users)
        while shared.received < before + 10_000:  # noqa: ASYNC110 - it counts bytes
            await trio.lowlevel.checkpoint()
        assert shared.received < before + 1_500_000
        nursery.cancel_scope.cancel()
    await assert_reads(admin)
    assert len(await admin.users()) == 5
    assert network.lines[-1] is shared


async def test_the_end_of_the_block_ends_the_reads_of_other_tasks(node, network):
    async def read():
        with pytest.raises(ConnectionClosed):
            await admin.groups()

    async with trio.open_nursery() as nursery, admin_on(network, node.settings) as admin:
        await assert_reads(admin)
        node.faults.pause()
        for _ in range(100):
            nursery.start_soon(read)
        await trio.sleep(0.1)


async def test_a_cancelled_block_can_still_read_under_a_shield(node, network):
    with trio.CancelScope() as scope:
        async with open_admin(node.settings, connect=network.connect) as admin:
            scope.deadline = trio.current_time() + 1.5 * ROUND_TRIP
            with trio.CancelScope(shield=True), node.faults.delay(ROUND_TRIP):
                await assert_reads(admin)
    assert (len(network.lines), network.open_lines) == (1, 0)


async def test_an_error_of_the_block_is_raised_as_it_is(node, network):
    with pytest.raises(ZeroDivisionError):  # noqa: PT012 - the block is what is tested
        async with open_admin(node.settings, connect=network.connect) as admin:
            await assert_reads(admin)
            raise ZeroDivisionError
    assert network.open_lines == 0


async def test_each_read_has_its_own_credentials(network, admin):
    await admin.create_user("jane", "old")
    network.lines.clear()
    assert (await admin.user("$current", credentials=Credentials("jane", "old"))).login == "jane"
    assert (await admin.user("$current")).login == "admin"
    await admin.reset_password("jane", "new")
    await trio.sleep(2)
    with pytest.raises(NotAuthenticated):
        await admin.user("$current", credentials=Credentials("jane", "old"))
    assert (await admin.user("$current", credentials=Credentials("jane", "new"))).login == "jane"
    assert [line.is_open for line in network.lines] == [True, False]


async def test_renewed_credentials_are_used_on_the_same_connection(node, network, admin):
    await admin.create_user("jane", "old")
    passwords = ["new", "old"]

    async def get_credentials():
        await trio.lowlevel.checkpoint()
        return Credentials("jane", passwords.pop())

    own = Network(node.connect)
    async with admin_on(own, node.settings.replace(username="", password="", get_credentials=get_credentials)) as jane:
        await assert_reads(jane)
        await admin.reset_password("jane", "new")
        await trio.sleep(10)
        await assert_reads(jane)
    assert (passwords, len(own.lines)) == ([], 1)


async def test_no_password_is_sent_unencrypted_on_the_connection_of_an_anonymous_read(nursery):
    server = GrpcServer(nursery, {LIST: answer_with(LIST)})
    async with admin_on(Network(server.connect), Settings(host="db", port=2113, grpc=True)) as admin:
        assert await admin.groups() == []
        with pytest.raises(InvalidArgument, match="would be sent to db unencrypted"):
            await admin.groups(credentials=Credentials("jane", "secret"))
    assert len(server.requests) == 1


# --- the list of one stream


async def test_the_groups_of_other_streams_are_not_fetched(node, network, admin):
    async with open_connection(node.settings, connect=node.connect) as conn:
        for number in range(50):
            await conn.create_persistent("other", f"group-{number}")
    await assert_reads(admin)
    assert network.lines[0].received < 1500


@pytest.mark.parametrize("stream", ["$all", "other", "Perić", "a\tb", " a "])
async def test_the_list_of_a_stream_is_part_of_the_complete_list(node, admin, stream):
    assert await admin.groups(stream) == []
    async with open_connection(node.settings, connect=node.connect) as conn:
        await conn.create_persistent(stream, "one")
    (found,) = await admin.groups(stream)
    assert found in await admin.groups()
    assert found == (await admin.group(stream, "one")).summary


async def test_the_404_of_a_proxy_is_no_empty_list(nursery):
    server = GrpcServer(nursery, {LIST: Answer(http_status=404)})
    async with open_admin(URL, connect=server.connect) as admin:
        with pytest.raises(Unsupported):
            await admin.groups("jobs")


# --- clusters


@pytest.fixture
async def cluster(autojump_clock):
    async with open_cluster(port=None, version="26.1") as opened:
        leader = await opened.wait_for_master()
        async with open_connection(leader.settings, connect=opened.connect) as conn:
            await conn.create_persistent("jobs", "work")
        await trio.sleep(2)
        yield opened


async def test_reads_in_a_cluster_reuse_their_connections(cluster):
    network = Network(cluster.connect)
    async with admin_on(network, cluster.replicas[0].settings) as admin:
        for _ in range(3):
            await read_at_once(admin, 10)
    assert len(network.lines) == 2


@pytest.mark.parametrize("address", ["seeds", "leader", "follower"])
@pytest.mark.parametrize("pause", [0, 5], ids=["during the election", "after it"])
async def test_reads_follow_a_new_leader(cluster, address, pause):
    old = cluster.master
    settings = {"seeds": ADDRESSES["26.1"], "leader": old.settings, "follower": cluster.replicas[0].settings}[address]
    async with admin_on(Network(cluster.connect), settings) as admin:
        await assert_reads(admin)
        cluster.resign()
        await trio.sleep(pause)
        await assert_reads(admin)
        assert cluster.master is not old
        # A follower would answer from its own users.
        cluster.lag(old, 60)
        await admin.create_user("jane", "secret")
        assert "jane" in [user.login for user in await admin.users()]


@pytest.mark.parametrize("fault", ["kill", "half_open"])
async def test_reads_go_on_after_the_connection_to_the_leader_is_lost(cluster, fault):
    async with admin_on(Network(cluster.connect), ADDRESSES["26.1"]) as admin:
        await assert_reads(admin)
        cluster.kill() if fault == "kill" else cluster.master.faults.half_open()
        assert await seconds_of(read_at_once(admin, 3)) < 3


async def test_a_read_finds_the_leader_behind_a_load_balancer(cluster):
    nodes = cycle([*cluster.replicas, cluster.master])

    async def balance(host, _port):
        if host != "balancer":
            raise ConnectionRefusedError
        node = next(nodes)
        return await node.connect("", node.http_port)

    async with admin_on(Network(balance), BALANCER) as admin:
        for _ in range(3):
            assert await seconds_of(assert_reads(admin)) == 0


async def test_a_load_balancer_is_asked_again_if_its_node_knows_no_leader(cluster):
    isolated = cluster.replicas[0]
    targets = [isolated]

    async def balance(_host, _port):
        node = targets.pop() if targets else cluster.master
        return await node.connect("", node.http_port)

    cluster.isolate(isolated)
    await trio.sleep(10)
    async with admin_on(Network(balance), BALANCER) as admin:
        await admin.users()
        assert not targets
        await admin.create_user("jane", "secret")
        assert "jane" in [user.login for user in await admin.users()]


async def test_a_read_that_waits_tries_other_nodes_of_a_load_balancer(nursery, node):
    stuck = GrpcServer(nursery, {LIST: Answer(status="UNAVAILABLE", details="Server Is Not Ready")})
    network = Network(stuck.connect)

    async def repair():
        await trio.sleep(1)
        network.target = lambda *_: node.connect("", node.http_port)

    nursery.start_soon(repair)
    async with admin_on(network, BALANCER) as admin:
        assert 1 <= await seconds_of(assert_reads(admin)) < 2


async def test_another_run_opens_connections_of_its_own(network, admin):
    async def refuse(_host, _port):
        await trio.lowlevel.checkpoint()
        raise ConnectionRefusedError

    await assert_reads(admin)
    network.target = refuse
    with ThreadPoolExecutor() as pool, pytest.raises(ConnectFailed):
        pool.submit(trio.run, admin.groups, clock=MockClock(autojump_threshold=0)).result()
    await assert_reads(admin)
