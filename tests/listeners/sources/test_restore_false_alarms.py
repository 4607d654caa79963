"""Valid checkpoints that seem to be past the server's end, and the resets that look like them."""

from contextlib import asynccontextmanager, nullcontext

import pytest
import trio

from tests.support.apis import each_api
from tests.support.helpers import new_events, problem_of
from tests.support.indexes import connect, follow, open_with_tcp
from tests.support.listening import Seen, listen, run_for
from tests.support.restored_server import MISMATCH
from tests.support.scavenged import before_reads
from tests.support.service_user import open_service_cluster
from trio_extreme import (
    ALL,
    START,
    Checkpoint,
    CheckpointBeyondEnd,
    Filter,
    HistoryIncomplete,
    NewEvent,
    Position,
    PostgresCheckpoints,
    SqliteCheckpoints,
    open_connection,
    run_listeners,
)
from trio_extreme.embedded import User, open_node, run_inline
from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.operations.filtering import CHECKPOINT_INTERVAL
from trio_extreme.testing import serve_event_store

PEOPLE = Filter.by_stream("people")
LOG = {"stream": ALL, "filter": PEOPLE}
HIDDEN = "$persistentsubscription-$all::g-checkpoint"

each_version = pytest.mark.parametrize("version", ["22.10", "23.10", "26.1"])
each_filter = pytest.mark.parametrize("filter", [None, PEOPLE], ids=["all", "filtered"])


# --- positions after the last event


@each_version
@each_filter
@pytest.mark.parametrize("count", [0, 2])
async def test_a_subscription_continues_over_grpc_from_the_head_over_tcp(autojump_clock, version, filter, count):
    async with open_with_tcp(version) as (node, tcp), connect(node) as grpc:
        await tcp.append("people", new_events(count))
        async with grpc.subscribe_all(after=await tcp.head(), filter=filter) as events:
            with pytest.raises(trio.TooSlowError), trio.fail_after(5):
                await anext(events)
            await tcp.append("people", new_events(1))
            assert (await anext(events)).number == count


@each_version
@pytest.mark.parametrize(
    "text", ["C:{far}/P:0+", "C:{inside}/P:0+", "C:{end}/P:{end}", "C:{end}/P:{end}/past", "C:{end}/P:{far}+"]
)
async def test_other_positions_after_the_last_event_are_past_the_end(autojump_clock, version, text, store, seen):
    async with open_with_tcp(version) as (node, tcp), connect(node) as grpc:
        await tcp.append("people", new_events(2))
        end = (await tcp.head()).commit
        await store.store(ALL, text.format(end=end, inside=end - 7, far=end + 10_000) + "@$all")
        for call in ("catch_up", "run"):
            with pytest.raises(CheckpointBeyondEnd):
                await getattr(listen(grpc, seen, checkpoints=store, **LOG), call)()


@each_version
async def test_the_progress_of_a_filter_can_name_a_hidden_event(autojump_clock, version):
    async with open_with_tcp(version) as (node, tcp), connect(node) as grpc:
        await tcp.append("people", new_events(1))
        head = await grpc.head()
        async with grpc.subscribe_all(filter=PEOPLE, after=head) as events:
            with trio.move_on_after(1):
                await anext(events)
            for _ in range(CHECKPOINT_INTERVAL // 1000):
                await tcp.append(HIDDEN, new_events(1000))
            async for notice in events.with_notices():
                if isinstance(notice, Checkpoint) and notice.position > head:
                    break
        assert await grpc.head() == head
        for selected in (None, PEOPLE):
            assert await follow(grpc, selected, after=notice.position) == []


@pytest.mark.parametrize(("status", "count"), [(Status.UNKNOWN, 1), (Status.UNAVAILABLE, 100)])
async def test_a_failing_server_does_not_disprove_a_checkpoint(autojump_clock, status, count, store, seen):
    async def fail(read):
        nonlocal count
        if read.read_direction and read.all.position.commit_position == head.commit and count:
            count -= 1
            raise CallFailed(status, "Unexpected ReadAllResult: Error")

    async with open_with_tcp("23.10") as (node, tcp), connect(node, operation_timeout=2) as grpc:
        await tcp.append("people", new_events(1))
        head = await tcp.head()
        await store.store(ALL, f"{head}@$all")
        before_reads(node, fail)
        await listen(grpc, seen, checkpoints=store, **LOG).catch_up()


async def test_a_log_that_grows_to_the_checkpoint_during_the_check_is_another_log(autojump_clock, store, seen):
    async def grow(read):
        if read.read_direction and read.all.position.commit_position == head.commit and (events := appends.pop(0)):
            await tcp.append("people", events)

    async with open_with_tcp("23.10") as (_, original), open_with_tcp("23.10") as (node, tcp), connect(node) as grpc:
        await original.append("people", new_events(1))
        head = await original.head()
        await store.store(ALL, f"{head}@$all")
        appends = [None, new_events(1)]
        before_reads(node, grow)
        with pytest.raises(CheckpointBeyondEnd):
            await listen(grpc, seen, checkpoints=store, **LOG).catch_up()
        assert await tcp.head() == head


async def test_a_patch_reaches_a_checkpoint_that_was_stored_over_tcp(autojump_clock, store, seen):
    async with open_with_tcp("23.10") as (node, tcp), connect(node) as grpc:
        await tcp.append("people", new_events(2))
        await store.store(ALL, f"{await tcp.head()}@$all")
        async with run_listeners(listener := listen(grpc, Seen(), checkpoints=store, **LOG)):
            await listener.patch(seen, Position(0, 0))
        assert len(seen.checkpoints) == 2


async def test_the_alarm_ends_when_the_server_of_a_tcp_checkpoint_returns(autojump_clock, store, seen):
    async def dial(host, _port):
        return await target.connect(host, target.http_port)

    async with open_with_tcp("23.10") as (original, tcp), open_node(port=None, version="23.10") as empty:
        await tcp.append("people", new_events(2))
        await store.store(ALL, f"{await tcp.head()}@$all")
        target = empty
        async with (
            open_connection(empty.settings.replace(grpc=True, port=empty.http_port), connect=dial) as grpc,
            run_listeners(listen(grpc, seen, checkpoints=store, on_ahead="wait", **LOG)) as service,
        ):
            await trio.sleep(3)
            assert problem_of(service) == MISMATCH
            target = original
            empty.faults.kill_connections()
            await trio.sleep(5)
            assert problem_of(service) is None


@each_api
@pytest.mark.parametrize(
    "store_class", [SqliteCheckpoints, pytest.param(PostgresCheckpoints, marks=pytest.mark.postgres)]
)
def test_a_read_model_moves_to_grpc_on_the_same_server_but_not_on_a_new_one(face, store_class, request):
    place = request.getfixturevalue("dsn" if store_class is PostgresCheckpoints else "path")
    handled = []

    async def handle(event, _db):
        handled.append(event.number)

    def reach(server, **settings):
        return face.block(face.module.open_connection(server.settings.replace(**settings)))

    def read_model(conn):
        options = {"checkpoints": store_class(place), "filter": PEOPLE}
        return face.module.Listener(conn, ALL, face.function(handle), **options)

    async def prepare(store):
        async with open_connection(old.settings) as tcp, store.hold(ALL):
            await tcp.append("people", new_events(2))
            await store.store(ALL, f"C:{(await tcp.head()).commit}/P:0+@$all")

    async def main():
        async with reach(new) as conn:
            with pytest.raises(CheckpointBeyondEnd):
                await face.do(read_model(conn).catch_up())
        async with reach(old, grpc=True, port=http_port) as conn:
            listener = read_model(conn)
            async with face.block(face.module.run_listeners(listener)):
                await face.do(listener.catch_up())
                await face.do(listener.reached(await face.do(conn.append("people", new_events(1)))))

    with serve_event_store(version="23.10", http_port=0) as old, serve_event_store(version="26.1") as new:
        http_port = old.call(lambda node: node.http_port)
        trio.run(prepare, store_class(place))
        face.run(main())
    assert handled == [2]


# --- elections


@pytest.mark.parametrize("grpc", [False, True])
@pytest.mark.parametrize("delay", [0, 0.3, 0.6, 0.9, 1.2])
async def test_a_start_at_one_address_waits_for_the_election(autojump_clock, grpc, delay, store, seen):
    async with open_service_cluster(3, port=None, version="23.10") as cluster:
        leader = await cluster.wait_for_master()
        node = cluster.replicas[0]
        cluster.lag(node, 2)
        async with connect(leader) as conn:
            await conn.append("people", new_events(3))
        await store.store("people", "1@people")
        cluster.resign(successor=node)
        await trio.sleep(delay)
        async with connect(node) if grpc else open_connection(node.settings, connect=node.connect) as conn:
            await run_for(listen(conn, seen, checkpoints=store))
    assert seen.checkpoints == [2]


@pytest.mark.parametrize("grpc", [False, True])
@pytest.mark.parametrize("seconds", [0.5, 5, 30])
async def test_a_restore_is_noticed_while_the_server_starts_and_writes_go_on(
    autojump_clock, grpc, seconds, store, seen
):
    async def write():
        await trio.sleep(0.5)
        await tcp.append("people", new_events(10))

    await store.store("people", "5@people")
    async with open_with_tcp("23.10") as (node, tcp), trio.open_nursery() as nursery:
        await tcp.append("people", new_events(3))
        node.faults.starting(silent=0, refusing=0)
        port = node.http_port if grpc else node.settings.port
        settings = node.settings.replace(grpc=grpc, port=port, operation_timeout=seconds)
        async with open_connection(settings, connect=node.connect) as conn:
            nursery.start_soon(write)
            with pytest.raises(CheckpointBeyondEnd), trio.fail_after(60):
                await listen(conn, seen, checkpoints=store).run()


# --- soft deletes


async def grant(admin, *permissions):
    acl = dict.fromkeys(("$w", "$mr"), "$admins") | dict.fromkeys(("$r", *permissions), "app")
    await admin.append("$settings", NewEvent.json("Settings", {"$userStreamAcl": acl}))


@asynccontextmanager
async def after_deletion(store, count, *permissions, version="26.1", **settings):
    """Yield connections of an administrator and a user. The checkpoint covers two events, and `count` were deleted."""
    await store.store("people", "1@people")
    async with open_node(port=None, version=version, users={"app": User("pw")}) as node, connect(node) as admin:
        await grant(admin, *permissions)
        if count:
            await admin.append("people", new_events(count))
            await admin.delete_stream("people", expected=count - 1)
        async with connect(node, username="app", password="pw", **settings) as conn:
            with trio.fail_after(120):  # noqa: ASYNC100 - the test waits
                yield admin, conn


@each_version
@pytest.mark.parametrize("count", [0, 1, 2])
async def test_a_user_who_may_write_tells_a_soft_delete_from_a_reset(autojump_clock, version, count, store, seen):
    async with after_deletion(store, count, "$w", version=version) as (admin, conn):
        head = await admin.head()
        for call in (lambda listener: listener.catch_up(), run_for):
            with nullcontext() if count == 2 else pytest.raises(CheckpointBeyondEnd):
                await call(listen(conn, seen, checkpoints=store))
        assert await admin.head() == head


@pytest.mark.parametrize(("permissions", "read_only"), [([], False), (["$w"], True)])
@pytest.mark.parametrize("count", [0, 2], ids=["lost", "deleted"])
async def test_for_a_user_who_may_only_read_the_next_event_decides(
    autojump_clock, permissions, read_only, count, *, store, seen
):
    async with after_deletion(store, count, *permissions, read_only=read_only) as (admin, conn):
        with nullcontext() if count else pytest.raises(CheckpointBeyondEnd, match=r"restore\.md"):
            async with run_listeners(listener := listen(conn, seen, checkpoints=store)) as service:
                await listener.catch_up()
                await trio.sleep(3)
                assert (problem_of(service), service.is_ready) == (None, True)
                await admin.append("people", new_events(3))
                await trio.sleep(3)
    assert seen.checkpoints == ([2, 3, 4] if count else [])


async def test_a_user_who_may_only_read_rebuilds_nothing_from_a_deleted_stream(autojump_clock, store, seen, path):
    async with after_deletion(store, 2) as (_, conn):
        listener = listen(conn, seen, checkpoints=SqliteCheckpoints(path, run_sync=run_inline), start=START)
        with pytest.raises(HistoryIncomplete):
            await listener.rebuild(seen)
