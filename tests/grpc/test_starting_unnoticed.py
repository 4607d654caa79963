"""Behind a proxy, a call can reach a starting node although the one before it has succeeded."""

import pytest
import trio

import trio_extreme as te
from tests.grpc.failing import READ, fail
from tests.support.helpers import new_events
from tests.support.service_user import ADMIN, SERVICE, as_admin, open_service_cluster, open_service_node
from trio_extreme.engine.requests import RequestManager
from trio_extreme.grpc.calls import CallFailed, Status

pytestmark = pytest.mark.usefixtures("autojump_clock")


def through_proxy(node):
    return te.open_connection(node.settings.replace(host="proxy"), connect=node.faults.proxy().connect)


@pytest.mark.parametrize("has_new_disk", [False, True])
async def test_append_many_outlasts_a_restart_between_its_first_append_and_its_batches(monkeypatch, has_new_disk):
    ask = RequestManager.why_order_is_lost

    async def ask_and_restart(*arguments):
        answer = await ask(*arguments)
        # An idle call of appends is closed, as a full one is during a large load. So the batch opens a new one.
        await trio.sleep(60)
        node.faults.restart()
        if has_new_disk:
            node.faults.starting(silent=0, refusing=3, groupless=0)
        await trio.sleep(0.01)
        return answer

    monkeypatch.setattr(RequestManager, "why_order_is_lost", ask_and_restart)
    events = new_events(10)
    async with open_service_node(port=None, version="26.1") as node, through_proxy(node) as conn:
        await conn.append_many([te.NewAppend("s", event) for event in events])
        assert node.faults.deaths == 1
        assert [event.id async for event in conn.read_stream("s")] == [event.id for event in events]


async def test_a_real_denial_still_ends_append_many_at_once():
    async with open_service_node(port=None, version="26.1") as node, through_proxy(node) as conn:
        await conn.set_metadata("secret", te.StreamMetadata(acl=te.Acl(write=())), credentials=ADMIN)
        await trio.sleep(1)
        with trio.fail_after(0.01), pytest.raises(te.AppendsFailed) as caught:
            await conn.append_many([te.NewAppend(stream, new_events(1)) for stream in ("s", "s", "secret", "secret")])
    failure = caught.value
    assert isinstance(failure.error, te.AccessDenied)
    assert (list(failure.written), list(failure.not_written)) == ([0, 1], [2, 3])


@pytest.mark.parametrize("connects_first", [True, False])
async def test_a_balancer_may_lead_the_checks_past_the_node_with_a_new_disk(connects_first):
    async def restart_follower():
        follower = cluster.replicas[0]
        cluster.lag(follower, 10)
        follower.faults.restart()
        await trio.sleep(1)

    async with open_service_cluster(port=None, version="26.1") as cluster:
        if not connects_first:
            await restart_follower()
        async with through_proxy(cluster.master) as conn:
            await conn.append("s", new_events(1))
            if connects_first:
                await restart_follower()
            # These reads stand for those that the balancer leads to the follower.
            calls = fail(cluster.master, READ, 5, lambda: CallFailed(Status.UNAUTHENTICATED, "Unauthenticated"))
            assert (await conn.read_event("s", 0)).number == 0
            assert len(calls) == 6
            await trio.sleep(10)
            async with te.open_admin(as_admin(cluster.master.settings), connect=cluster.connect) as admin:
                await admin.reset_password(SERVICE.login, "another")
            await trio.sleep(1)
            with trio.fail_after(1.1), pytest.raises(te.NotAuthenticated):
                await conn.read_event("s", 0)
