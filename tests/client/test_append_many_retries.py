"""`append_many` sends refused appends again, gives up silent ones, and the manual's loop survives elections."""

import ast
import re
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from tests.client.appending import ROUND_TRIP, interleaved, stored
from tests.support.helpers import assert_nothing_left
from tests.support.link import open_link
from tests.support.service_user import SERVICE, keeping_order, open_service_cluster
from tests.support.tokens import Provider
from trio_extreme import AppendsFailed, NewAppend, NewEvent, NotReady, Settings, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.messages import Command

pytestmark = [pytest.mark.usefixtures("autojump_clock"), pytest.mark.parametrize("version", ["23.10", "26.1"])]

PAGE = Path(__file__).parents[2] / "docs/guides/appends-and-reads.md"
(LOOP,) = [
    block
    for block in re.findall(r"```python\n(.*?)```", PAGE.read_text("utf-8"), re.DOTALL)
    if "except AppendsFailed" in block
]


@asynccontextmanager
async def connected(settings, connect, **options):
    async with (
        open_link(connect, round_trip=ROUND_TRIP, **options) as link,
        open_connection(settings, connect=link.connect) as conn,
    ):
        yield conn
        assert_nothing_left(conn)


async def after_event(node, stream, action):
    """Act as soon as the node has an event of this stream."""
    while node.store.last_number(stream) < 0:  # noqa: ASYNC110 - the time is simulated
        await trio.sleep(ROUND_TRIP / 10)
    action()


def small(settings):
    """Return settings with which a batch has eight appends."""
    return settings.replace(max_in_flight=32)


async def test_refused_appends_are_sent_again_in_their_order(version, nursery):
    async with open_node(port=None, version=version) as node, connected(small(node.settings), node.connect) as conn:
        nursery.start_soon(after_event, node, "s-3", lambda: node.faults.not_ready(1))
        results = await conn.append_many(interleaved(100))
        assert trio.current_time() > 1
        assert [result.last for result in results] == [n // 7 for n in range(100)]
        assert await stored(conn) == list(range(100))


@pytest.mark.slow
async def test_appends_whose_token_has_expired_are_sent_again(version, nursery):
    provider = Provider()
    async with open_node(port=None, version=version, tokens=provider.tokens) as node:
        # Over gRPC, a token is checked only when a call begins, so the load must outlast one.
        settings = node.settings.replace(get_credentials=provider, max_in_flight=4)
        async with connected(settings, node.connect) as conn:
            nursery.start_soon(after_event, node, "s-3", provider.expire)
            count = 220 if settings.grpc else 20
            await conn.append_many(interleaved(count))
            assert provider.calls == 2
            assert await stored(conn) == list(range(count))


async def test_a_node_that_stays_unready_fails_the_call_after_operation_timeout(version, nursery):
    async with open_node(port=None, version=version) as node, connected(small(node.settings), node.connect) as conn:
        nursery.start_soon(after_event, node, "s-3", node.faults.not_ready)
        with pytest.raises(AppendsFailed) as failed:
            await conn.append_many(interleaved(100))
        assert trio.current_time() == pytest.approx(Settings.operation_timeout, abs=1)
        assert isinstance(failed.value.error, NotReady)
        assert [*failed.value.written, *failed.value.not_written] == list(range(100))


async def test_a_refused_append_is_not_stored_after_a_later_one(version, nursery):
    appends = [NewAppend(f"s-{n}", NewEvent(str(n), bytes(10_000))) for n in range(40)]
    async with (
        open_node(port=None, version=version) as node,
        connected(node.settings, node.connect, rate=1_000_000) as conn,
    ):
        nursery.start_soon(after_event, node, "s-3", lambda: node.faults.not_ready(0.05))
        with pytest.raises(AppendsFailed) as failed:
            await conn.append_many(appends)
        assert isinstance(failed.value.error, NotReady)
        assert failed.value.not_written[-1] < max(failed.value.written)
        assert await stored(conn) == list(failed.value.written)


async def test_appends_without_an_answer_are_given_up_after_attempt_timeout(version, nursery):
    async with open_node(port=None, version=version) as node, connected(small(node.settings), node.connect) as conn:
        nursery.start_soon(after_event, node, "s-0", lambda: node.faults.drop_reply(Command.WRITE_EVENTS, count=100))
        with pytest.raises(AppendsFailed, match="attempt_timeout") as failed:
            await conn.append_many(interleaved(100))
        assert Settings.attempt_timeout < trio.current_time() < 1.5 * Settings.attempt_timeout
        assert failed.value.in_doubt == list(range(1, 33))
        assert await stored(conn) == list(range(33))


async def test_a_batch_may_take_longer_than_attempt_timeout_while_answers_arrive(version):
    appends = [NewAppend(f"s-{n}", NewEvent(str(n), bytes(10_000))) for n in range(60)]
    async with (
        open_node(port=None, version=version) as node,
        connected(node.settings, node.connect, rate=40_000) as conn,
    ):
        assert len(await conn.append_many(appends)) == 60
        assert trio.current_time() > 2 * Settings.attempt_timeout


ELECTIONS = {
    "resign and keep": lambda cluster: cluster.resign(keep=True),
    "resign and drop": lambda cluster: cluster.resign(keep=False),
    "resign and commit late": lambda cluster: cluster.resign(keep=True, late=2),
    "resign and stay": lambda cluster: cluster.resign(successor=cluster.master),
    "kill": lambda cluster: cluster.kill(),
    "stop": lambda cluster: cluster.master.faults.restart(5, graceful=True),
    "isolate": lambda cluster: cluster.isolate(cluster.master),
    "pause": lambda cluster: cluster.master.faults.pause(),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("election", "failover_time"),
    [*((name, 1) for name in ELECTIONS), ("resign and stay", 0.05), ("resign and keep", 0.05), ("kill", 45)],
)
async def test_the_loop_of_the_manual_survives_an_election(version, nursery, election, failover_time):
    async with open_service_cluster(port=None, version=version, failover_time=failover_time) as cluster:
        first = cluster.master
        nodes = [node.settings.web_endpoint for node in cluster.nodes]
        settings = Settings(nodes=nodes, grpc=version == "26.1", username=SERVICE.login, password="changeit")
        async with connected(keeping_order(settings), cluster.connect, rate=200_000) as conn:
            has_begun = trio.Event()
            nursery.start_soon(after_event, first, "order-100", lambda: (ELECTIONS[election](cluster), has_begun.set()))
            await eval(compile(LOOP, PAGE, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), {"conn": conn})  # noqa: S307 - our own page
            assert has_begun.is_set()
            await trio.sleep(3)
            streams = [event.stream async for event in conn.read_all() if event.stream.startswith("order-")]
    assert sorted(streams) == sorted(f"order-{n}" for n in range(1000))
