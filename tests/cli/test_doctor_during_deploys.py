"""`doctor` looks twice at what a deploy can cause: a group without a consumer, and a listener without a status."""

import json
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from tests.cli.shell import numbered
from tests.cli.simulated import GRPC, TCP, simulate
from tests.support.listening import Seen, listen
from tests.support.page_views import view
from trio_extreme import (
    ALL,
    START,
    GroupListener,
    PersistentSettings,
    SqliteCheckpoints,
    open_admin,
    open_connection,
    run_listeners,
)
from trio_extreme.browsing import make_page
from trio_extreme.checkpoints.sql.statuses import StatusTable
from trio_extreme.checkpoints.sql.store import OBSERVER, open_session
from trio_extreme.checkpoints.threads import run_inline
from trio_extreme.embedded import open_node
from trio_extreme.net.nursery import open_plain_nursery

protocols = pytest.mark.parametrize("url", [TCP, GRPC], ids=["tcp", "grpc"])
IDLE = "group 'sender' of 'mails' has waiting events, but no consumer"


def run_during(story, *words):
    """Run a command from the moment at which `story(conn, task_status)` has started."""
    times = []

    @asynccontextmanager
    async def scene():
        async with (
            open_node(port=None, version="23.10") as node,
            open_connection(node.settings.replace(grpc=True, port=node.http_port), connect=node.connect) as conn,
            open_plain_nursery() as nursery,
        ):
            await nursery.start(story, conn)
            times.append(trio.current_time())
            try:
                yield node.connect
            finally:
                times.append(trio.current_time())
                nursery.cancel_scope.cancel()

    result = simulate(scene, "", *words)
    says = [line["says"] for line in map(json.loads, result.lines) if line.get("result") == "warning"]
    return SimpleNamespace(
        outcome=(result.code, [each.partition("; see")[0] for each in says], round(times[1] - times[0])),
        says=says,
        err=result.err,
    )


# --- groups


async def fill(conn, stream="mails", group="sender", count=5):
    await conn.create_persistent(stream, group, PersistentSettings(start_from=START))
    await conn.append("mails", numbered(count))


@protocols
@pytest.mark.parametrize(
    ("flags", "outcome"),
    [("--strict", (0, [], 0)), ("--idle-groups", (0, [IDLE], 4)), ("--idle-groups --strict", (1, [IDLE], 4))],
)
def test_a_stopped_group_listener_is_reported_only_with_the_flag(url, flags, outcome):
    async def story(conn, task_status):
        await fill(conn)
        async with run_listeners(GroupListener(conn, "mails", "sender", Seen())):
            await trio.sleep(1)
        await conn.append("mails", numbered(100))
        await trio.sleep(1)
        task_status.started()

    assert run_during(story, "doctor", url, *flags.split()).outcome == outcome


@protocols
@pytest.mark.parametrize(("acked", "outcome"), [(3, (1, [IDLE], 4)), (5, (0, [], 0))])
def test_events_to_be_retried_count_but_a_missing_checkpoint_does_not(url, acked, outcome):
    async def story(conn, task_status):
        await fill(conn)
        async with conn.subscribe_persistent("mails", "sender", in_flight=5) as events:
            for event in [await anext(events) for _ in range(5)][:acked]:
                await events.ack(event)
            await trio.sleep(1)
        await trio.sleep(1)
        task_status.started()

    assert run_during(story, "doctor", url, "--strict", "--idle-groups").outcome == outcome


@protocols
@pytest.mark.parametrize(
    ("joins", "leaves", "outcome"), [(-1, 2, (0, [], 0)), (3.9, 9, (0, [], 4)), (4.1, 9, (1, [IDLE], 4))]
)
def test_a_consumer_at_either_look_is_enough_even_if_it_hangs(url, joins, leaves, outcome):
    async def consume(conn, start):
        await trio.sleep_until(start + joins)
        async with conn.subscribe_persistent("mails", "sender", in_flight=1):
            await trio.sleep_until(start + leaves)

    async def story(conn, task_status):
        await fill(conn)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(consume, conn, trio.current_time() + 2)
            await trio.sleep(2)
            task_status.started()

    assert run_during(story, "doctor", url, "--strict", "--idle-groups").outcome == outcome


@pytest.mark.parametrize("count", [3, pytest.param(100, marks=pytest.mark.long)])
def test_all_groups_share_one_wait_and_one_that_becomes_idle_later_is_not_reported(count):
    async def story(conn, task_status):
        for number in range(count - 1):
            await conn.create_persistent("mails", f"g{number:02}", PersistentSettings())
        await fill(conn, ALL, "log", 1)
        await trio.sleep(1)
        task_status.started()
        await trio.sleep(2)
        await fill(conn, group="late", count=1)

    result = run_during(story, "doctor", GRPC, "--idle-groups")
    assert (len(result.says), result.outcome[2]) == (count, 4)
    assert result.says[0].startswith("group 'log' of '$all' has waiting events, but no consumer; see trio-extreme")
    assert "waiting for the list of idle groups; and for a second look at groups without a consumer" in result.err


# --- listeners


@pytest.fixture
def path(tmp_path):
    (path := tmp_path / "shop.db").touch()
    return path


def store_at(path):
    return SqliteCheckpoints(path, run_sync=run_inline)


def publishing(path, *statuses):
    """Return a story in which one replica publishes each of these states by listener, at the given second."""

    async def story(_conn, task_status):
        store = store_at(path)
        for name in {name for _, states in statuses for name in states}:
            async with store.begin(name) as db:
                await store.replace(db, name, "0@people")
        began = trio.current_time()
        fields = {"lag_seconds": 0, "is_stalled": False, "stuck_on": None, "last_error": None, "partitions": []}
        for second, states in statuses:
            await trio.sleep_until(began + second)
            reports = [fields | {"name": name, "state": state} for name, state in states.items()]
            async with open_session(store, OBSERVER) as session:
                await StatusTable(session).prepare()
                await StatusTable(session).write("id", json.dumps({"host": "web", "pid": 1, "listeners": reports}))
            if second == 0:
                task_status.started()

    return story


def test_a_handover_between_two_replicas_raises_no_alarm(path):
    def replica(conn):
        return run_listeners(listen(conn, Seen(), checkpoints=store_at(path), standby=True))

    async def standby(conn, task_status):
        async with replica(conn):
            task_status.started()
            await trio.sleep_forever()

    async def story(conn, task_status):
        await conn.append("people", numbered(1))
        async with trio.open_nursery() as nursery:
            async with replica(conn):
                await nursery.start(standby, conn)
                await trio.sleep(2.1)
            task_status.started()

    assert run_during(story, "doctor", TCP, "--strict", "--sqlite", path).outcome == (0, [], 4)


@pytest.mark.parametrize(
    ("first", "second", "outcome"),
    [
        ("live live", "waiting waiting", (0, [], 0)),
        ("offline live", "live live", (1, ["listener 'a' is offline"], 0)),
        ("stopped live", "live live", (0, [], 4)),
        ("stopped live", "stopped live", (1, ["listener 'a' is stopped"], 4)),
        ("waiting live", "live waiting", (0, [], 4)),
        ("waiting offline", "live live", (1, ["listener 'b' is offline"], 4)),
        ("waiting live", "offline live", (1, ["listener 'a' is offline"], 4)),
    ],
)
def test_the_second_look_counts_only_for_listeners_that_no_replica_ran(path, first, second, outcome):
    states = [dict(zip("ab", each.split(), strict=True)) for each in (first, second)]
    story = publishing(path, (0, states[0]), (3.9, states[1]))
    assert run_during(story, "doctor", TCP, "--strict", "--sqlite", path).outcome == outcome


def test_a_hundred_listeners_without_a_status_share_one_wait(path):
    names = [f"l{number:02}" for number in range(100)]
    story = publishing(path, (0, dict.fromkeys(names, "waiting")), (4.1, dict.fromkeys(names, "live")))
    warnings = [f"listener {name!r} has no current status" for name in names]
    assert run_during(story, "doctor", TCP, "--strict", "--sqlite", path).outcome == (1, warnings, 4)


def test_the_list_never_waits(path):
    result = run_during(publishing(path, (0, {"retired": "waiting"})), "listeners", "--sqlite", path)
    assert (result.outcome, "unknown: the listener is stopped" in result.err) == ((0, [], 0), True)
    assert "dead letters are unknown" not in result.err


async def test_the_page_never_waits(path, autojump_clock):
    await publishing(path, (0, {"retired": "waiting"}))(None, trio.TASK_STATUS_IGNORED)
    async with (
        open_node(port=None) as node,
        open_connection(node.settings, connect=node.connect) as conn,
        open_admin(node.settings, connect=node.connect) as admin,
    ):
        with trio.fail_after(0.1):
            (shown,) = (await view(make_page(conn, admin, store_at(path)), "listeners"))["partitions"]
    assert (shown["state"], shown["dead_letters"]) == ("unknown", 0)
