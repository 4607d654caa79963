"""A read-only replica looks ready while it copies the log, and denies what it has no grant for yet."""

from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

import trio_extreme as te
from tests.support import connection_uses as uses
from tests.support.grpc_nodes import KATE
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.listening import Seen, listen, running
from tests.support.starting_nodes import USERS, as_admin, as_kate, each_way, fill
from trio_extreme.embedded import open_cluster

pytestmark = pytest.mark.usefixtures("autojump_clock")

COPYING = 120


@asynccontextmanager
async def with_replica(version="26.1"):
    options = {"port": None, "version": version, "users": USERS, "random": Random(0)}
    async with open_cluster(4, read_only_replicas=1, **options) as cluster:
        await fill(cluster.master, cluster.connect)
        await trio.sleep(1)
        yield cluster, cluster.nodes[-1]


class Network:
    """Leads to the replica, directly or through a proxy, and counts the connections to the other nodes."""

    def __init__(self, cluster, way="direct", *, reaches_others=True):
        self.to_others = 0
        self._cluster = cluster
        self._way = way
        self._reaches_others = reaches_others
        self._replica = cluster.nodes[-1]
        self._proxy = self._replica.faults.proxy()

    async def connect(self, host, port):
        if port != self._replica.http_port:
            self.to_others += 1
            if not self._reaches_others:
                raise ConnectionRefusedError("a firewall")
        return await (self._proxy if host == "proxy" else self._cluster).connect(host, port)

    def open(self, **changes):
        changes |= {"host": "proxy", "tls": False} if self._way == "proxy" else {}
        return as_kate(self._replica, "direct", self, mode="replica", **changes)


@asynccontextmanager
async def starting(listener):
    """Run a listener during the block, without waiting for its start."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(listener.run)
        yield
        nursery.cancel_scope.cancel()


async def grant_log_late(cluster):
    cluster.lag(cluster.nodes[-1], COPYING)
    async with as_admin(cluster.master, cluster.connect) as admin:
        await admin.update_metadata(te.ALL, acl=te.Acl(read=KATE.login))


@each_way
@pytest.mark.parametrize("version", ["23.10", "26.1"])
async def test_listeners_on_the_log_wait_for_the_grant(way, version, caplog):
    seen = [Seen() for _ in range(20)]
    async with with_replica(version) as (cluster, _):
        await grant_log_late(cluster)
        network = Network(cluster, way)
        async with network.open() as conn:
            listeners = [listen(conn, each, te.ALL, name=f"model-{number}") for number, each in enumerate(seen)]
            async with te.run_listeners(*listeners):
                await trio.sleep(COPYING + 5)
            assert_nothing_left(conn)
    assert all(each.checkpoints for each in seen)
    assert network.to_others <= COPYING / 5
    assert "may still be copying the log" in caplog.text


@each_way
async def test_consumers_outlast_a_restart_of_the_replica(way):
    seen = Seen()
    live = Seen()
    async with (
        with_replica() as (cluster, replica),
        Network(cluster, way).open() as conn,
        running(listen(conn, seen, "s")),
        running(te.FanoutListener(conn, "s", live)),
    ):
        cluster.lag(replica, COPYING)
        replica.faults.restart()
        await trio.sleep(COPYING + 10)
        cluster.lag(replica, 0)
        async with as_admin(cluster.master, cluster.connect) as admin:
            await admin.append("s", new_events(1))
        assert await seen.wait_for(3) == [0, 1, 2]
        assert await live.wait_for(1) == [2]


async def test_a_subscription_whose_next_call_is_denied_is_opened_again():
    async with (
        with_replica() as (cluster, replica),
        Network(cluster).open() as conn,
        as_admin(cluster.master, cluster.connect) as admin,
        conn.subscribe_live("s") as events,
    ):
        await trio.sleep(20)
        # Behind a balancer, the next call can reach a replica that is behind the previous one.
        replica.store.has_rules_at = trio.current_time() + 60
        replica.faults.reset_call("Streams/Read")
        await trio.sleep(70)
        await admin.append("s", new_events(1))
        assert (await anext(events)).number == 2


@pytest.mark.parametrize("outage", [0, 60], ids=["failover", "no quorum"])
async def test_a_listener_keeps_waiting_while_the_leader_is_replaced(outage):
    seen = Seen()
    async with with_replica() as (cluster, _):
        await grant_log_late(cluster)
        async with Network(cluster).open() as conn, starting(listen(conn, seen, te.ALL)):
            await trio.sleep(15)
            if outage:
                cluster.replicas[0].faults.kill(outage)
            cluster.kill()
            await trio.sleep(COPYING)
    assert seen.checkpoints


async def test_the_previous_answer_counts_while_the_leader_cannot_be_reached():
    seen = Seen()
    async with with_replica() as (cluster, _):
        await grant_log_late(cluster)
        async with Network(cluster).open() as conn, starting(listen(conn, seen, te.ALL)):
            await trio.sleep(5)
            cluster.master.faults.refuse()
            await trio.sleep(COPYING)
    assert seen.checkpoints


async def test_a_call_that_runs_out_of_time_names_the_replica():
    async with with_replica() as (cluster, _):
        await grant_log_late(cluster)
        async with Network(cluster).open() as conn:
            with pytest.raises(te.NotReady, match="read-only replica may still be copying"):
                await conn.head()


async def test_the_leader_is_asked_with_the_credentials_of_the_call():
    async with with_replica() as (cluster, replica):
        settings = replica.settings.replace(grpc=True, port=replica.http_port, mode="replica")
        async with te.open_connection(settings, connect=cluster.connect) as admin:
            with trio.fail_after(1), pytest.raises(te.AccessDenied):
                await admin.read_event("secret", 0, credentials=KATE)


@each_way
@pytest.mark.parametrize("use", [uses.read_event, uses.subscribe, uses.run_listener])
async def test_a_real_denial_is_prompt(way, use):
    async with with_replica() as (cluster, _), Network(cluster, way).open() as conn:
        assert await uses.seconds_until_denied(use, conn, None, "secret") == 0.25
        assert_nothing_left(conn)


async def test_a_denial_stands_if_the_leader_has_never_been_reached(caplog):
    async with with_replica() as (cluster, _):
        network = Network(cluster, reaches_others=False)
        async with network.open() as conn:
            for _ in range(3):
                with trio.fail_after(1), pytest.raises(te.AccessDenied) as caught:
                    await conn.read_event("secret", 0)
                assert "The leader could not be asked" in caught.value.__notes__[0]
    assert network.to_others == 1
    assert "cannot be reached" not in caplog.text


async def test_a_follower_is_believed_without_asking_the_leader():
    async with with_replica() as (cluster, _):
        network = Network(cluster)
        async with as_kate(cluster.replicas[0], "direct", network, mode="any") as conn:
            assert await uses.seconds_until_denied(uses.read_event, conn, None, "secret") == 0.25
    assert network.to_others == 1
