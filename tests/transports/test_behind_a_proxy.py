"""The connection to a proxy stays open while the server behind it restarts, freezes, is upgraded or is restored."""

from contextlib import asynccontextmanager
from uuid import uuid4

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

import trio_extreme as te
from tests.support.grpc_server import Answer, GrpcServer, answer_with
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.service_user import ADMIN, SERVICE, as_admin, open_service_cluster, open_service_node
from tests.transports.following import following
from trio_extreme.grpc.calls import Status
from trio_extreme.messages import Command

pytestmark = [pytest.mark.slow, pytest.mark.service_user]

NOTICED = te.Settings.heartbeat_interval + te.Settings.heartbeat_timeout
STATUSES = [404, 500, 502]


@pytest.fixture
def protocol():
    return "grpc"


@asynccontextmanager
async def proxied(node, status=502, **changes):
    """Yield a proxy and a connection through it, which must never be lost."""
    proxy, settings = node.faults.proxy(status=status), te.Settings.from_url(node.connection_string, **changes)
    async with te.open_connection(settings, connect=proxy.connect) as conn:
        yield proxy, conn
        assert conn.statistics().reconnects == 0
        await trio.sleep(1)
        assert_nothing_left(conn)


@asynccontextmanager
async def other_node(events=(), version="26.1"):
    """Yield a node that has these events in the stream `people`, and a connection to it."""
    async with (
        open_service_node(port=None, version=version) as node,
        te.open_connection(node.connection_string, connect=node.connect) as conn,
    ):
        await conn.append("people", events)
        yield node, conn


def numbers(seen):
    return [item for item in seen if isinstance(item, int)]


# --- while the server is down


@pytest.mark.parametrize("status", STATUSES)
@pytest.mark.parametrize("stream", ["people", "људи"])
async def test_subscriptions_wait_for_the_server(node, status, stream):
    async with proxied(node, status) as (_, conn):
        await conn.create_persistent(stream, "g", te.PersistentSettings(start_from=te.START), credentials=ADMIN)
        async with (
            following(conn.subscribe(stream)) as caught_up,
            following(conn.subscribe_all(filter=te.Filter.by_type("happened"))) as filtered,
            following(conn.subscribe_live(stream)) as live,
            following(conn.subscribe_persistent(stream, "g"), acks=True) as group,
        ):
            await trio.sleep(2)
            node.faults.restart(down=3)
            await trio.sleep(3 + NOTICED)
            await conn.append(stream, new_events(1))
    assert numbers(caught_up) == numbers(filtered) == numbers(group) == [0]
    assert live == ["Reconnected", 0]


@pytest.mark.parametrize("status", STATUSES)
@pytest.mark.parametrize("stream", ["people", "људи"])
async def test_reads_and_appends_wait_for_the_server(node, status, stream):
    async def read():
        assert [event.number async for event in conn.read_stream(stream, count=1)] == [0]
        assert (await conn.read_event(stream, 0)).number == 0

    async with proxied(node, status) as (_, conn):
        await conn.append(stream, new_events(1))
        await trio.sleep(20)
        node.faults.restart(down=3)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            for _ in range(3):
                nursery.start_soon(conn.append, stream, new_events(1))
        assert await conn.last_number(stream) == 3


async def test_a_delete_without_a_route_is_sent_again(node):
    async with proxied(node, 404) as (_, conn):
        await conn.append("people", new_events(1))
        node.faults.restart(down=3)
        await conn.delete_stream("people", expected=0, hard=True, credentials=ADMIN)
        with pytest.raises(te.StreamDeleted):
            await conn.read_event("people", 0)


@pytest.mark.parametrize("status", [500, 502])
@pytest.mark.parametrize("stream", ["people", "људи"])
async def test_a_delete_that_may_have_reached_the_server_stays_in_doubt(node, status, stream):
    async with proxied(node, status) as (_, conn):
        node.faults.restart(down=3)
        with pytest.raises(te.OutcomeUnknown, match=f"HTTP status {status}"):
            await conn.delete_stream(stream, expected=0, credentials=ADMIN)


@pytest.mark.parametrize("status", STATUSES)
async def test_a_server_that_stays_away_is_not_ready_at_the_deadline(node, status):
    async with proxied(node, status, operation_timeout=2.1) as (_, conn):
        node.faults.kill()
        with pytest.raises(te.NotReady, match=f"HTTP status {status}"):
            await conn.read_event("people", 0)


async def test_another_status_keeps_its_error(node):
    async with proxied(node, 413) as (_, conn):
        node.faults.kill()
        with pytest.raises(te.BadRequest, match="413"):
            await conn.read_event("people", 0)


@pytest.mark.parametrize(
    ("status", "changes", "seconds"),
    [(500, {}, 0), (404, {"first_attempts": 1}, 0), (404, {}, te.Settings.opening_timeout)],
)
async def test_a_wrong_address_fails_and_names_the_status(node, status, changes, seconds):
    proxy = node.faults.proxy(status=status)
    node.faults.kill()
    with pytest.raises(te.TrioExtremeError, match=f"HTTP status {status}"):
        async with te.open_connection(node.settings.replace(**changes), connect=proxy.connect):
            pass
    assert trio.current_time() <= seconds


GOSSIP, DELETE, URL = "Gossip/Read", "Streams/Delete", "esdb://db:2113?tls=false"
FEATURES = "ServerFeatures/GetSupportedMethods"


@pytest.mark.parametrize(("status", "error"), [(404, te.BadRequest), (500, te.ServerError)])
async def test_a_status_is_believed_while_the_gossip_works(nursery, autojump_clock, status, error):
    server = GrpcServer(nursery, {GOSSIP: answer_with(GOSSIP), "Streams/Read": Answer(http_status=status)})
    async with te.open_connection(URL, connect=server.connect) as conn:
        with pytest.raises(error, match=f"HTTP status {status}") as caught:
            await conn.read_event("people", 0)
    assert (type(caught.value), trio.current_time()) == (error, 0)


class InTurn(dict):
    """Answers of which each is given once, except for the last."""

    def get(self, name, default):
        if name == FEATURES:
            # The default answer could be a proxy's, so it would cause one more check.
            return answer_with(FEATURES)
        answers = super().get(name, [default])
        return answers.pop(0) if len(answers) > 1 else answers[0]


async def test_a_status_is_not_believed_if_the_route_came_back_just_after_it(nursery, autojump_clock):
    missing, gossip = Answer(http_status=404), answer_with(GOSSIP)
    answers = InTurn({GOSSIP: [gossip, missing, gossip], DELETE: [missing, missing, answer_with(DELETE)]})
    async with te.open_connection(URL, connect=GrpcServer(nursery, answers).connect) as conn:
        assert await conn.delete_stream("people", expected=0) == te.DeleteResult(None)


async def test_a_call_that_the_check_of_the_login_refuses_is_sent_again(nursery, autojump_clock):
    refusal = Answer(status=Status.UNAVAILABLE.name, details="Server not ready")
    server = GrpcServer(nursery, InTurn({GOSSIP: [answer_with(GOSSIP)], DELETE: [refusal, answer_with(DELETE)]}))
    async with te.open_connection(URL, connect=server.connect) as conn:
        await conn.delete_stream("people", expected=0)
    assert [name for name, _ in server.requests].count(DELETE) == 2


async def test_an_idle_consumer_notices_that_its_call_is_broken(node, conn):
    """The server stays the same, so only the consumer's own call can show it."""
    await conn.create_persistent("people", "g", credentials=ADMIN)
    async with proxied(node) as (_, behind), behind.subscribe_persistent("people", "g") as events:
        await trio.sleep(3)
        node.faults.kill_connections()
        with trio.fail_after(NOTICED):
            await conn.append("people", new_events(1))
            assert (await anext(events)).number == 0


# --- a frozen server


async def test_a_frozen_server_keeps_its_subscriptions(node):
    async with proxied(node) as (_, conn):
        await conn.append("people", new_events(1))
        async with following(conn.subscribe_live("people")) as live:
            node.faults.pause(100)
            async with following(conn.subscribe("people")) as caught_up:
                await trio.sleep(100)
                await conn.append("people", new_events(1))
    assert (live, numbers(caught_up)) == ([1], [0, 1])


async def test_subscriptions_leave_a_frozen_server_when_another_answers(node):
    stored = new_events(1)
    async with proxied(node) as (proxy, conn), other_node(stored) as (standby, writer):
        await conn.append("people", stored)
        async with following(conn.subscribe("people")) as seen:
            await trio.sleep(1)
            node.faults.pause()
            await trio.sleep(30)
            proxy.switch(standby)
            await writer.append("people", new_events(1))
            await trio.sleep(te.Settings.attempt_timeout)
    assert numbers(seen) == [0, 1]


# --- another server


def restart(node):
    node.faults.restart()


def reset_the_call(node):
    node.faults.kill_connections()


def keep_running(node):
    pass


@pytest.mark.parametrize("old_server", [restart, reset_the_call, keep_running])
@pytest.mark.parametrize("kind", ["stream", "log", "filtered"])
async def test_a_subscription_notices_a_restored_server(node, old_server, kind):
    stored = new_events(5)
    async with proxied(node) as (proxy, conn), other_node(stored[:2]) as (restored, _):
        await conn.append("people", stored)
        subscription = {
            "stream": conn.subscribe("people", on_ahead="raise"),
            "log": conn.subscribe_all(on_ahead="raise"),
            "filtered": conn.subscribe_all(on_ahead="raise", filter=te.Filter.by_stream("people")),
        }[kind]
        async with subscription as events:
            with trio.move_on_after(2):
                async for _ in events:
                    pass
            proxy.switch(restored)
            old_server(node)
            with trio.fail_after(NOTICED if old_server is keep_running else 1), pytest.raises(te.CheckpointBeyondEnd):
                await anext(events)


async def test_a_live_subscription_goes_on_at_the_end_of_a_restored_server(node):
    stored = new_events(5)
    async with proxied(node) as (proxy, conn), other_node(stored[:2]) as (restored, _):
        await conn.append("people", stored)
        async with following(conn.subscribe_live("people")) as seen:
            await trio.sleep(2)
            proxy.switch(restored)
            node.faults.kill()
            await trio.sleep(1)
            await conn.append("people", new_events(1))
    assert seen == ["Reconnected", 2]


async def test_a_subscription_after_an_unnoticed_restart_is_not_interrupted(node):
    async with proxied(node) as (_, conn):
        await trio.sleep(20)
        node.faults.restart()
        async with following(conn.subscribe_live("people")) as seen:
            await trio.sleep(20)
    assert seen == []


async def test_the_restart_of_another_node_of_the_cluster_interrupts_nothing(autojump_clock):
    async with (
        open_service_cluster(port=None, version="26.1") as cluster,
        proxied(await cluster.wait_for_master()) as (_, conn),
        following(conn.subscribe_live("people")) as seen,
    ):
        cluster.replicas[0].faults.restart(down=10)
        await trio.sleep(30)
    assert seen == []


async def test_the_features_of_an_upgraded_server_are_used(autojump_clock):
    appends = [te.NewAppend(stream, new_events(1)) for stream in "ab"]
    async with other_node(version="23.10") as (old, _), other_node() as (new, _), proxied(old) as (proxy, conn):
        with pytest.raises(te.Unsupported):
            await conn.append_atomically(appends)
        old.faults.kill()
        await trio.sleep(NOTICED)
        proxy.switch(new)
        assert len(await conn.append_atomically(appends)) == 2


async def test_a_filter_catches_up_on_an_older_server(node):
    """Servers before 23.10 never say that a subscription has caught up."""

    async def catch_up():
        async with following(conn.subscribe_all(filter=te.Filter.by_stream("people"))) as seen:
            await trio.sleep(NOTICED)
        assert "CaughtUp" in seen

    async with proxied(node) as (proxy, conn), other_node(version="22.10") as (older, _):
        await catch_up()
        proxy.switch(older)
        await catch_up()


@pytest.mark.parametrize("is_noticed", [False, True])
async def test_a_lost_append_to_a_restored_server_is_written_once(node, is_noticed):
    stored = new_events(40)
    async with proxied(node) as (proxy, conn), other_node(stored[:2]) as (restored, writer):
        await conn.append("people", stored)
        await trio.sleep(20)
        proxy.switch(restored)
        if is_noticed:
            async with conn.subscribe_live("others"):
                pass
        restored.faults.drop_reply(Command.WRITE_EVENTS)
        async with trio.open_nursery() as appending:
            appending.start_soon(conn.append, "people", te.NewEvent("Lost"))
            await wait_all_tasks_blocked()
            await writer.append("people", new_events(100 if is_noticed else 20))
            restored.faults.restart()
        assert [event.type async for event in conn.read_stream("people")].count("Lost") == 1


async def test_the_server_is_watched_after_the_password_has_changed(node):
    async with (
        proxied(node) as (_, conn),
        conn.subscribe_live("people") as events,
        te.open_admin(as_admin(node.settings), connect=node.connect) as admin,
    ):
        await admin.reset_password(SERVICE.login, "another")
        members = node.members
        node.members = lambda: [member._replace(instance=uuid4()) for member in members()]
        # It is opened again, and waits until the new server accepts the password.
        await trio.sleep(NOTICED + 1)
        await admin.reset_password(SERVICE.login, SERVICE.password)
        with trio.fail_after(3):
            notices = events.with_notices()
            assert [type(await anext(notices)) for _ in range(2)] == [te.StreamMissing, te.Reconnected]


# --- the fault itself


@pytest.mark.parametrize("status", [200, True, "404"])
async def test_a_proxy_needs_an_error_status(node, status):
    with pytest.raises(te.InvalidArgument, match="status must be an HTTP status from 400 to 599"):
        node.faults.proxy(status=status)


async def test_a_proxy_needs_a_node_with_grpc(autojump_clock):
    async with open_service_node(port=None, version="5.0") as node:
        with pytest.raises(te.InvalidArgument, match="a proxy needs a node with gRPC"):
            node.faults.proxy()
