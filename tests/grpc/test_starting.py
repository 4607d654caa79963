"""A starting node denies streams, or refuses passwords, to a service's own user. Real refusals still arrive."""

import logging
from contextlib import AsyncExitStack

import pytest
import trio

import trio_extreme as te
from tests.grpc.failing import READ, fail
from tests.support import connection_uses as uses
from tests.support.grpc_nodes import KATE, types_in
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.listening import Seen, listen, running
from tests.support.other_servers import switched_on
from tests.support.starting_nodes import (
    DENIED,
    as_admin,
    as_kate,
    each_way,
    filled_cluster,
    filled_node,
    restart_with_new_disk,
)
from trio_extreme.embedded.grpc.errors import access_denied
from trio_extreme.messages import Command, WriteEvents

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]


async def restart_without_quorum(cluster, node, seconds, task_status=trio.TASK_STATUS_IGNORED):
    """Restart all nodes, and let this one be alone for some time. It then leads, because it has the longest log."""
    for other in cluster.replicas:
        cluster.kill(other)
    async with as_admin(node, cluster.connect) as admin:
        with trio.move_on_after(0.1):
            await admin.append("unconfirmed", new_events(1))
    node.faults.restart()
    # A change that is sent on the old connection would be in doubt.
    await trio.sleep(0.01)
    task_status.started()
    await trio.sleep(seconds)
    for other in cluster.nodes:
        cluster.start(other)


async def delete(conn, _):
    await conn.delete_stream("s", expected=te.ANY)
    assert await types_in(conn, "s") == ""


async def set_metadata(conn, _):
    await conn.set_metadata("s", te.StreamMetadata(max_count=1))
    assert (await conn.get_metadata("s")).max_count == 1


async def append_many(conn, _):
    results = await conn.append_many([te.NewAppend("s", event) for event in new_events(3)])
    assert [result.last for result in results] == [2, 3, 4]


async def execute(conn, _):
    event = {"event_id": bytes(range(16)), "event_type": "Raw", "data_content_type": 0, "metadata_content_type": 0}
    answer = await conn.execute(WriteEvents(event_stream_id="s", expected_version=1, events=[event]))
    assert answer.last_event_number == 2


USES = [*uses.ABOUT_A_STREAM, delete, set_metadata, append_many, execute]


# --- denials


@each_way
@pytest.mark.parametrize("use", USES)
async def test_a_call_waits_for_a_node_without_a_quorum(way, use):
    async with (
        filled_cluster() as cluster,
        as_kate(cluster.master, way, cluster) as conn,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(restart_without_quorum, cluster, cluster.master, 8)
        await use(conn, None)


@pytest.mark.parametrize("use", USES)
async def test_a_call_outlasts_the_moment_after_a_restart_that_the_proxy_has_hidden(use):
    async with filled_node() as node, as_kate(node, "proxy") as conn:
        await trio.sleep(1)
        node.faults.restart()
        await use(conn, None)


@pytest.mark.parametrize("use", [uses.read_event, uses.append, uses.append_atomically, delete])
async def test_a_call_that_runs_out_of_time_is_not_in_doubt(use):
    async with filled_cluster() as cluster, as_kate(cluster.master, "direct", cluster) as conn:
        async with trio.open_nursery() as nursery:
            await nursery.start(restart_without_quorum, cluster, cluster.master, 100)
            began = trio.current_time()
            with pytest.raises(te.NotReady, match="may be starting"):
                await use(conn, None)
            assert trio.current_time() - began > te.Settings.operation_timeout - 1
        assert_nothing_left(conn)


@each_way
@pytest.mark.parametrize("starts_late", [False, True])
async def test_consumers_wait_for_as_long_as_it_lasts(way, starts_late, caplog):
    seen = [Seen() for _ in range(20)]
    of_group = Seen()
    live = Seen()
    async with (
        filled_cluster() as cluster,
        as_kate(cluster.master, way, cluster) as conn,
        trio.open_nursery() as nursery,
    ):
        listeners = [listen(conn, each, "s", name=f"model-{number}") for number, each in enumerate(seen)]
        listeners += [te.GroupListener(conn, "s", "g", of_group), te.FanoutListener(conn, "s", live)]
        restarts = (restart_without_quorum, cluster, cluster.master, 70)
        if starts_late:
            await nursery.start(*restarts)
        async with te.run_listeners(*listeners):
            if not starts_late:
                await trio.sleep(1)
                await nursery.start(*restarts)
            await trio.sleep(80)
            await conn.append("s", new_events(1))
            await trio.sleep(5)
    assert [each.checkpoints for each in seen] == [[0, 1, 2]] * 20
    assert set(of_group.checkpoints) == {0, 1, 2}
    assert live.checkpoints == [2]
    assert any("may be starting" in text for _, level, text in caplog.record_tuples if level == logging.WARNING)
    assert "may not read" not in caplog.text


@each_way
async def test_a_listener_waits_for_a_follower_that_catches_up(way):
    seen = Seen()
    async with filled_cluster() as cluster:
        node = cluster.replicas[0]
        async with as_kate(node, way, cluster, mode="any") as conn, running(listen(conn, seen, "s")):
            cluster.lag(node, 7)
            node.faults.restart(1)
            async with as_admin(cluster.master, cluster.connect) as admin:
                await admin.append("s", new_events(1))
            assert await seen.wait_for(3) == [0, 1, 2]


@pytest.mark.parametrize("seed", range(5))
async def test_a_listener_with_all_seeds_outlasts_a_restart_of_all_nodes(seed):
    seen = Seen()
    async with filled_cluster(seed=seed) as cluster:
        nodes = [node.settings.web_endpoint for node in cluster.nodes]
        settings = te.Settings(nodes=nodes, grpc=True, username=KATE.login, password=KATE.password)
        async with (
            te.open_connection(settings.replace(max_reconnect_delay=0.02), connect=cluster.connect) as conn,
            running(listen(conn, seen, "s")),
        ):
            for node in cluster.nodes:
                node.faults.restart(1)
            await conn.append("s", new_events(1), expected=1)
            assert await seen.wait_for(3) == [0, 1, 2]


async def test_an_append_is_not_overtaken_while_its_denial_is_checked():
    async with filled_node() as node, as_kate(node, "proxy") as conn, trio.open_nursery() as nursery:
        await trio.sleep(1)
        node.faults.restart()
        gossip = node._grpc._handlers["Gossip/Read"]

        async def answer_slowly(call):
            await trio.sleep(0.2)
            await gossip(call)

        node._grpc._handlers["Gossip/Read"] = answer_slowly
        nursery.start_soon(conn.append, "ordered", te.NewEvent("A"))
        await trio.sleep(0.1)
        await conn.append("ordered", te.NewEvent("B"))
        assert await types_in(conn, "ordered") == "AB"


@each_way
async def test_an_append_in_doubt_is_found_after_the_start(way):
    async with filled_cluster() as cluster, as_kate(cluster.master, way, cluster) as conn:
        cluster.master.faults.drop_reply(Command.WRITE_EVENTS)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(uses.append, conn, None)
            await trio.sleep(0.5)
            await restart_without_quorum(cluster, cluster.master, 8)


# --- real denials


@each_way
@pytest.mark.parametrize("first", DENIED)
async def test_only_the_first_denial_is_late(way, first):
    async with filled_cluster() as cluster, as_kate(cluster.master, way, cluster) as conn:
        assert await uses.seconds_until_denied(first, conn, None, "secret") == 0.25
        for use in DENIED:
            assert await uses.seconds_until_denied(use, conn, None, "secret") == 0


@pytest.mark.parametrize(("name", "seconds"), [("24.6.0", 0), ("24.10.0", 0.25)])
@pytest.mark.parametrize("use", [uses.read_event, uses.append])
async def test_no_denial_is_late_before_24_10(name, seconds, use):
    with switched_on("26.1", name=name):
        async with filled_node() as node, as_kate(node, "direct") as conn:
            assert await uses.seconds_until_denied(use, conn, None, "secret") == seconds


async def test_a_denied_append_costs_an_older_server_no_check():
    async with filled_node("23.10") as node, as_kate(node, "direct") as conn:
        checks = fail(node, "Gossip/Read", 0)
        await uses.seconds_until_denied(uses.append, conn, None, "secret")
        assert not checks


async def test_the_denial_of_anything_but_a_stream_is_not_repeated():
    async with filled_node() as node, as_kate(node, "direct") as conn:
        assert await uses.seconds_until_denied(conn.create_persistent, "s", "other") == 0


@pytest.mark.parametrize(("way", "seconds"), [("direct", 0.25), ("proxy", 25)])
async def test_another_node_that_starts_counts_only_if_ours_is_unknown(way, seconds):
    async with filled_cluster() as cluster:
        cluster.lag(cluster.replicas[0], 10)
        cluster.replicas[0].faults.restart()
        await trio.sleep(0.01)
        async with as_kate(cluster.master, way, cluster) as conn:
            waited = await uses.seconds_until_denied(uses.read_event, conn, None, "secret")
        assert waited == pytest.approx(seconds, abs=0.01)


@each_way
async def test_a_node_that_has_started_is_believed_after_it_has_lost_its_quorum(way):
    async with filled_cluster() as cluster, as_kate(cluster.master, way, cluster) as conn:
        for node in cluster.replicas:
            cluster.kill(node)
        await trio.sleep(10)
        assert await uses.seconds_until_denied(uses.read_event, conn, None, "secret") == 0


async def test_a_follower_is_not_believed_while_its_gossip_has_never_shown_a_leader():
    async with filled_cluster() as cluster:
        node, other = cluster.replicas
        cluster.kill(other)
        cluster.kill()
        async with as_kate(node, "direct", cluster, mode="any") as conn:
            calls = fail(node, READ, 10, access_denied)
            await uses.read_event(conn, None)
            assert len(calls) == 11


async def test_a_denial_among_many_appends_is_reported_as_one():
    async with filled_node() as node, as_kate(node, "direct") as conn:
        with pytest.raises(te.AppendsFailed) as caught:
            await conn.append_many([te.NewAppend(name, te.NewEvent("A")) for name in ("a", "secret", "b")])
        assert isinstance(caught.value.error, te.AccessDenied)


# --- a node with a new disk, which lacks the user


@each_way
@pytest.mark.parametrize("version", ["23.10", "26.1"])
@pytest.mark.parametrize("is_renewable", [False, True])
async def test_consumers_wait_until_the_password_is_accepted(way, version, is_renewable):
    async def get_credentials():
        await trio.lowlevel.checkpoint()
        return KATE

    seen = Seen()
    of_group = Seen()
    changes = {"username": "", "password": "", "get_credentials": get_credentials} if is_renewable else {}
    async with (
        filled_node(version) as node,
        as_kate(node, way, **changes) as conn,
        running(listen(conn, seen, "s")),
        running(te.GroupListener(conn, "s", "g", of_group)),
    ):
        restart_with_new_disk(node, 120)
        await trio.sleep(130)
        await conn.append("s", new_events(1))
        assert await seen.wait_for(3) == [0, 1, 2]
        await trio.sleep(5)
        assert set(of_group.checkpoints) == {0, 1, 2}


@pytest.mark.parametrize("use", USES)
async def test_a_call_waits_until_the_password_is_accepted(use):
    async with filled_node() as node, as_kate(node, "proxy") as conn:
        restart_with_new_disk(node, 8)
        await trio.sleep(2)
        await use(conn, None)


async def test_an_append_in_doubt_waits_until_the_password_is_accepted():
    async with filled_node() as node, as_kate(node, "proxy") as conn, trio.open_nursery() as nursery:
        node.faults.drop_reply(Command.WRITE_EVENTS)
        nursery.start_soon(uses.append, conn, None)
        await trio.sleep(0.5)
        restart_with_new_disk(node, 8)


async def test_a_page_that_was_refused_while_its_consumer_was_busy_is_requested_again():
    async with filled_node() as node, as_kate(node, "proxy") as conn, conn.subscribe_live("other"):
        await conn.append("s", new_events(8))
        numbers = []
        async with conn.subscribe("s", page_size=1) as events:
            async for event in events:
                numbers.append(event.number)
                if event.number == 9:
                    break
                node.faults.restart()
                node.faults.starting(silent=0, refusing=1, groupless=0)
                await trio.sleep(20 * (event.number % 2))
        assert numbers == list(range(10))


async def test_a_refusal_of_an_earlier_session_is_not_final():
    async def get_credentials():
        await trio.sleep(3)
        return KATE

    async with (
        filled_node() as node,
        as_kate(node, "direct", username="", password="", get_credentials=get_credentials) as conn,
        trio.open_nursery() as nursery,
    ):
        node.faults.starting(silent=0, refusing=0.5, groupless=0)
        nursery.start_soon(uses.read_event, conn, None)
        await trio.sleep(1)
        node.faults.kill_connections()


async def test_a_call_that_runs_out_of_time_names_the_refused_password():
    async with filled_node() as node, as_kate(node, "proxy") as conn:
        restart_with_new_disk(node, 100)
        with pytest.raises(te.NotReady, match="refuses the password"):
            await uses.read_event(conn, None)


@each_way
@pytest.mark.parametrize("has_restarted", [False, True])
async def test_a_wrong_or_changed_password_is_refused_at_once(way, has_restarted):
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(filled_node())
        conn = await stack.enter_async_context(as_kate(node, way))
        if has_restarted:
            restart_with_new_disk(node, 2)
            await stack.enter_async_context(running(listen(conn, Seen(), "s")))
            await trio.sleep(10)
        with trio.fail_after(0.01), pytest.raises(te.NotAuthenticated):
            await conn.read_event("s", 0, credentials=te.Credentials(KATE.login, "wrong"))
        admin = await stack.enter_async_context(te.open_admin(node.settings, connect=node.connect))
        await admin.reset_password(KATE.login, "another")
        await trio.sleep(1)
        with trio.fail_after(0.01), pytest.raises(te.NotAuthenticated):
            await conn.read_event("s", 0)


async def test_a_changed_password_is_refused_after_another_node_has_restarted():
    async with filled_cluster() as cluster, as_kate(cluster.master, "proxy", cluster) as conn:
        async with te.open_admin(cluster.master.settings, connect=cluster.connect) as admin:
            await admin.reset_password(KATE.login, "another")
        cluster.replicas[0].faults.restart(3)
        await trio.sleep(20)
        with trio.fail_after(2), pytest.raises(te.NotAuthenticated):
            await conn.read_event("s", 0)


async def test_the_checks_of_the_server_do_not_repeat_a_changed_password():
    async with (
        filled_node() as node,
        as_kate(node, "proxy") as conn,
        conn.subscribe_live("s"),
        te.open_admin(node.settings, connect=node.connect) as admin,
    ):
        await admin.reset_password(KATE.login, "another")
        await trio.sleep(10)
        core = node._grpc._core
        identify = core.identify
        logins = []

        async def note_login(headers):
            logins.append("authorization" in headers)
            return await identify(headers)

        core.identify = note_login
        await trio.sleep(30)
        assert logins
        assert not any(logins)
