"""Since 26.2, a stopping server denies new calls or fails them. They wait for it, and real denials still arrive."""

from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from random import Random

import pytest
import trio

import trio_extreme as te
from tests.grpc.failing import READ, fail, first_number
from tests.support.administering import http2_only
from tests.support.connection_uses import (
    ABOUT_A_STREAM,
    FROM_START,
    append,
    consume,
    read_event,
    read_stream,
    seconds_until_denied,
)
from tests.support.grpc_nodes import KATE
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.listening import Seen, listen, running
from tests.support.other_servers import as_26_2
from tests.support.service_user import ADMIN, as_admin, open_service_cluster, open_service_node
from trio_extreme.embedded import User
from trio_extreme.embedded.grpc.errors import access_denied, handler_failed

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

ONLY_S = te.Filter.by_stream(regex="^s$")
ADMINS_ONLY = te.StreamMetadata(acl=te.Acl(read=["$admins"], write=["$admins"]))
slow = pytest.mark.slow


@asynccontextmanager
async def open_filled(seed=0, **options):
    """Yield a node with two events in the stream `s`, and a group on it."""
    users = {KATE.login: User(KATE.password)}
    async with open_service_node(port=None, version="26.1", users=users, random=Random(seed), **options) as node:
        async with te.open_connection(node.settings, connect=node.connect) as conn:
            await conn.append("s", new_events(2))
            await conn.create_persistent("s", "g", FROM_START, credentials=ADMIN)
            await conn.set_metadata("secret", ADMINS_ONLY, credentials=ADMIN)
            await conn.create_persistent("secret", "g", FROM_START, credentials=ADMIN)
        yield node


@asynccontextmanager
async def connected(node, connect, **changes):
    """Yield a connection of the service's user and an `Admin` of the admin, unless `changes` name another user."""
    async with (
        te.open_connection(node.settings.replace(**changes), connect=connect) as conn,
        te.open_admin(as_admin(node.settings).replace(**changes), connect=http2_only(connect)) as admin,
    ):
        yield conn, admin


@asynccontextmanager
async def open_26_2(way, *, denying=0.5, seed=0, **changes):
    """Yield such a node, a connection and an `Admin`. `way` is "direct", or the status of a proxy without a server."""
    with as_26_2(denying):
        async with open_filled(seed) as node:
            connect = node.connect if way == "direct" else node.faults.proxy(status=way).connect
            async with connected(node, connect, **changes) as (conn, admin):
                yield node, conn, admin


async def read_filtered(conn, _):
    assert await first_number(conn.read_all(filter=ONLY_S)) == 0


async def subscribe_filtered(conn, _):
    assert await first_number(conn.subscribe_all(filter=ONLY_S)) == 0


async def list_users(_, admin):
    assert len(await admin.users()) == 4


BEYOND_A_STREAM = [read_filtered, subscribe_filtered, list_users]


@pytest.mark.parametrize("way", [502, pytest.param("direct", marks=slow)])
@pytest.mark.parametrize("use", [*ABOUT_A_STREAM, *BEYOND_A_STREAM])
async def test_a_call_that_begins_during_a_stop_waits_for_the_server(way, use):
    async with open_26_2(way) as (node, conn, admin):
        node.faults.restart(2, graceful=True)
        await use(conn, admin)


@slow
@pytest.mark.parametrize("use", [read_stream, read_filtered, subscribe_filtered, consume, list_users])
async def test_failed_handlers_during_a_stop_are_an_outage(use, monkeypatch):
    monkeypatch.setattr("trio_extreme.embedded.grpc.stopping.access_denied", handler_failed)
    async with open_26_2(503, denying=1) as (node, conn, admin):
        node.faults.restart(2, graceful=True)
        await use(conn, admin)


@pytest.mark.parametrize(
    ("way", "denying", "down"),
    [
        (502, 1, 2),
        *(pytest.param(*case, marks=slow) for case in [("direct", 1, 2), (404, 0.3, 0), (500, 1, 0), (502, 6, 1)]),
    ],
)
async def test_listeners_and_consumers_outlast_stops(way, denying, down):
    of_stream, of_log, consumed = Seen(), Seen(), Seen()

    async def take(events):
        async for event in events:
            await consumed(event)
            await events.ack(event)

    async with (
        open_26_2(way, denying=denying) as (node, conn, _),
        running(listen(conn, of_stream, "s")),
        running(listen(conn, of_log, te.ALL, filter=ONLY_S)),
        conn.subscribe_persistent("s", "g") as events,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(take, events)
        for total in (3, 4):
            await trio.sleep(2)
            node.faults.restart(down, graceful=True)
            await trio.sleep(denying + down + 1)
            await conn.append("s", new_events(1))
            assert await of_stream.wait_for(total) == list(range(total))
            assert len(await of_log.wait_for(total)) == total
        await trio.sleep(10)
        assert set(consumed.checkpoints) == {0, 1, 2, 3}
        nursery.cancel_scope.cancel()


@slow
async def test_a_listener_outlasts_the_rolling_restart_of_a_cluster():
    seen = Seen()
    with as_26_2(denying=1):
        async with (
            open_service_cluster(port=None, version="26.1", random=Random(0)) as cluster,
            te.open_connection(cluster.nodes[0].settings, connect=cluster.connect) as conn,
            running(listen(conn, seen, "s")),
        ):
            for total in (1, 2, 3):
                await trio.sleep(5)
                (await cluster.wait_for_master()).faults.restart(2, graceful=True)
                await conn.append("s", new_events(1))
                assert await seen.wait_for(total) == list(range(total))


@slow
async def test_a_denied_search_does_not_leave_an_append_in_doubt():
    async with open_26_2(502, denying=1) as (node, conn, admin), trio.open_nursery() as nursery:
        node.faults.drop_reply()
        nursery.start_soon(append, conn, admin)
        await trio.sleep(0.5)
        node.faults.restart(2, graceful=True)


async def test_the_stop_of_a_server_that_was_upgraded_unnoticed():
    async with open_filled() as old:
        proxy = old.faults.proxy()
        async with connected(old, proxy.connect) as (conn, _):
            with as_26_2():
                async with open_filled(seed=1) as new:
                    proxy.switch(new)
                    new.faults.restart(2, graceful=True)
                    await read_stream(conn, None)


@slow
async def test_a_balancer_may_lead_the_checks_to_a_node_that_works():
    async with open_26_2(502) as (node, conn, _):
        calls = fail(node, READ, 3, access_denied)
        await read_event(conn, None)
        assert len(calls) == 4
        assert_nothing_left(conn)


@slow
async def test_a_live_subscription_is_not_blamed_for_a_denial_of_long_ago():
    async with open_26_2("direct") as (node, conn, _), conn.subscribe_live("s") as events:
        for number in (2, 3):
            await trio.sleep(2)
            calls = fail(node, READ, 1, access_denied)
            node.faults.reset_call(READ)
            await trio.sleep(2)
            await conn.append("s", new_events(1))
            assert (await anext(events)).number == number
            assert len(calls) > 1


@slow
async def test_a_call_of_admin_outlasts_two_stops():
    async with open_26_2(502) as (node, conn, admin), trio.open_nursery() as nursery:
        node.faults.restart(2, graceful=True)
        nursery.start_soon(list_users, conn, admin)
        await trio.sleep(2)
        fail(node, "Users/Details", 2, access_denied)


# --- real denials


@slow
@pytest.mark.parametrize(("version", "limit"), [("26.1", 0), ("26.2", 1.6)])
async def test_a_real_denial_arrives_in_time(version, limit):
    async with AsyncExitStack() as stack:
        if version == "26.2":
            stack.enter_context(as_26_2())
        node = await stack.enter_async_context(open_filled())
        async with connected(node, node.connect, username=KATE.login, password=KATE.password) as (conn, admin):
            # Right after the first gossip, a denial may also come from a start. One wait covers both.
            assert await seconds_until_denied(read_event, conn, admin, "secret") <= max(limit, 0.25)
            for use in ABOUT_A_STREAM:
                assert await seconds_until_denied(use, conn, admin, "secret") <= limit, use
            for use in BEYOND_A_STREAM:
                assert await seconds_until_denied(use, conn, admin) <= limit, use
            assert await seconds_until_denied(admin.delete_user, "ops") == 0
            assert_nothing_left(conn)


async def test_an_older_server_is_asked_once_also_after_a_restart():
    async with open_filled() as node, connected(node, node.faults.proxy().connect) as (conn, _):
        node.faults.restart()
        # The first denial of the new process may come from its start.
        assert await seconds_until_denied(lambda: conn.read_event("secret", 0, credentials=KATE)) == 15
        calls = fail(node, READ, 100, access_denied)
        assert await seconds_until_denied(read_event, conn, None) == 0
        assert len(calls) == 1


@slow
async def test_a_real_denial_arrives_in_time_right_after_a_stop(monkeypatch):
    monkeypatch.setattr("trio_extreme.embedded.grpc.stopping._UNEXPLAINED", 0)
    async with open_26_2(502) as (node, conn, _), running(listen(conn, Seen(), "s")):
        await trio.sleep(1)
        node.faults.restart(graceful=True)
        await trio.sleep(2)
        # The wait for a stop overlaps that for the start of the new process.
        assert await seconds_until_denied(lambda: conn.read_event("secret", 0, credentials=KATE)) < 15


@slow
async def test_new_tokens_do_not_double_the_wait():
    tokens = count()

    async def get_token():
        await trio.lowlevel.checkpoint()
        return te.Credentials(token=f"t{next(tokens)}")

    with as_26_2():
        async with (
            open_filled(tokens={f"t{number}": KATE.login for number in range(9)}) as node,
            connected(node, node.connect, username="", password="", get_credentials=get_token) as (conn, admin),
        ):
            assert await seconds_until_denied(read_event, conn, admin, "secret") < 2
            fail(node, "Users/Details", 100, access_denied)
            with trio.fail_after(2), pytest.raises(te.NotAuthenticated):
                await admin.users()


@slow
@pytest.mark.parametrize("subscribe", [te.Connection.subscribe, te.Connection.subscribe_live])
async def test_a_right_that_is_taken_away_ends_a_subscription(subscribe):
    async with open_26_2("direct") as (_, conn, _), subscribe(conn, "new") as events:
        with trio.move_on_after(5):
            await anext(events)
        await conn.set_metadata("new", ADMINS_ONLY, credentials=ADMIN)
        await conn.append("new", new_events(1), credentials=ADMIN)
        assert await seconds_until_denied(anext, events) < 2


@slow
async def test_a_handler_that_keeps_failing_is_reported():
    async with open_26_2("direct") as (node, conn, _):
        fail(node, READ, 100)
        with trio.fail_after(2), pytest.raises(te.ServerError, match="Exception was thrown by handler") as caught:
            await read_event(conn, None)
        assert not isinstance(caught.value, te.NotReady)


@slow
async def test_a_timeout_that_is_too_short_to_tell_names_the_denial():
    async with open_26_2("direct", operation_timeout=1) as (_, conn, _):
        with pytest.raises(te.NotReady, match=r"may be stopping.*Access Denied"):
            await conn.read_event("secret", 0, credentials=KATE)
