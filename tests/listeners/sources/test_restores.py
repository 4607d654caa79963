"""Listeners, `catch_up`, `reached` and `patch` stop at a checkpoint of another log, and at nothing else."""

import subprocess
import sys
from collections import defaultdict
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from unittest.mock import AsyncMock

import pytest
import trio

from tests.sessions.steps import always_both_protocols
from tests.support.apis import each_api
from tests.support.database_clock import jumping_between_statements
from tests.support.helpers import new_events, problem_of
from tests.support.indexes import connect
from tests.support.listening import Seen, listen, running
from tests.support.load_balancer import behind_load_balancer
from tests.support.read_models import SETUP, PostgresModel, SqliteModel
from tests.support.restored_server import MISMATCH, alarms, open_servers
from tests.support.scavenged import before_reads, record_reads, scavenge
from tests.support.server import unique
from trio_extreme import (
    ALL,
    CheckpointBeyondEnd,
    CheckpointError,
    FileCheckpoints,
    Filter,
    ListenerState,
    NewEvent,
    Position,
    PostgresCheckpoints,
    SqliteCheckpoints,
    SubscriptionDropped,
    open_connection,
    run_listeners,
)
from trio_extreme.checkpoints import DatabaseUnavailable
from trio_extreme.embedded import run_inline
from trio_extreme.embedded.grpc.pages import CallFailed, Status

LOG = {"stream": ALL, "filter": Filter.by_stream("people")}
INDEX = {"stream": ALL, "filter": Filter.by_index("$idx-ce-people")}
PREFIX = {"stream": ALL, "filter": Filter.by_stream("$idx-ce-people")}

each_source = pytest.mark.parametrize("source", [{}, LOG], ids=["stream", "log"])
each_spelling = pytest.mark.parametrize("source", [INDEX, PREFIX], ids=["by_index", "by_stream"])
with_indexes = pytest.mark.parametrize("version", ["26.1"])
PARTITIONS = pytest.param("partitions", marks=[pytest.mark.slow, pytest.mark.postgres])
only_partitions = pytest.mark.parametrize("kind", [PARTITIONS])
each_kind = pytest.mark.parametrize("kind", ["plain", PARTITIONS])


class InlineModel(SqliteModel):
    def store(self):
        return SqliteCheckpoints(self.path, setup=SETUP, run_sync=run_inline)


@pytest.fixture
def kind():
    return "plain"


@pytest.fixture
def model(kind, path, request):
    return InlineModel(path) if kind == "plain" else PostgresModel(request.getfixturevalue("dsn"))


@pytest.fixture
async def servers(version, kind, autojump_clock, monkeypatch):
    async with open_servers(version) as opened:
        if kind == "plain":
            yield opened
            return
        autojump_clock.autojump_threshold = inf
        async with jumping_between_statements(autojump_clock, monkeypatch):
            yield opened
        autojump_clock.autojump_threshold = 0


@pytest.fixture
async def replica(servers, model, kind):
    """Return a function that makes a listener of the read model, as another process would."""
    layout = {"standby": True} if kind == "plain" else {"partitions": 2, "key": lambda event: event.number}

    def make(handle=model.insert, **options):
        return listen(servers.conn, handle, checkpoints=model.store(), **layout, **options)

    return make


@asynccontextmanager
async def serving(listener):
    async with run_listeners(listener) as service:
        await listener.catch_up()
        yield service


async def build(listener):
    async with serving(listener):
        pass


async def store_text(model, text, name="people"):
    store = model.store()
    async with store.hold(name):
        await store.store(name, text)


NEW_LOGS = {"shorter": (0, "grow"), "longer": (5, "grow"), "same positions": (3, "overwrite")}
each_new_log = pytest.mark.parametrize("new_log", NEW_LOGS)


async def write_new_log(servers, new_log):
    """Return the number of events that the restored server then has."""
    count, method = NEW_LOGS[new_log]
    await getattr(servers, method)(count)
    return await servers.writer.last_number("people") + 1


# --- by default, the listener stops


@always_both_protocols
@each_source
@each_kind
@each_new_log
@pytest.mark.parametrize("is_running", [False, True])
async def test_a_listener_stops_until_the_rebuild(servers, replica, model, source, *, new_log, is_running):
    async def run_across_the_restore():
        async with serving(replica(**source)):
            if is_running:
                await servers.restore()
                await trio.sleep(10)
        await servers.restore()
        await replica(**source).run()

    count = await write_new_log(servers, new_log)
    with pytest.raises(CheckpointError, match=r"restore\.md$"):
        await run_across_the_restore()
    assert model.rows() == [0, 1, 2, 3]
    await replica(**source).rebuild(model.clear)
    await build(replica(**source))
    assert model.rows() == list(range(count))


@pytest.mark.parametrize(
    "options", [{}, {"batch": 3}, {"concurrency": 3}, {"checkpoint_events": 100}, {"resolve_links": False}], ids=str
)
async def test_each_kind_of_delivery_stores_the_id(servers, store, options):
    async def handle(_):
        pass

    await build(listen(servers.conn, handle, checkpoints=store, **options))
    assert await store.load("people") == f"3@people;3={(await servers.conn.read_event('people', 3)).id}"


@always_both_protocols
@each_source
@each_kind
async def test_a_restore_that_loses_nothing_stops_nothing(servers, replica, model, source, caplog):
    lost = [
        NewEvent(event.type, event.data, id=event.id) async for event in servers.conn.read_stream("people", start=2)
    ]
    await servers.writer.append("people", lost)
    async with serving(listener := replica(**source)):
        await servers.restore()
        await listener.reached(await servers.grow(1))
    assert (model.rows(), alarms(caplog)) == ([0, 1, 2, 3, 4], [])


async def test_a_last_event_that_is_hidden_proves_nothing(servers, replica, model):
    await build(replica())
    await servers.conn.append("people", new_events(1))
    await servers.conn.update_metadata("people", truncate_before=4)
    await build(replica())
    assert model.rows() == [0, 1, 2, 3, 4]


async def test_a_placeholder_of_a_copy_proves_nothing(servers, replica, model):
    await build(replica())
    await servers.writer.append("people", [NewEvent("$copy-placeholder") for _ in range(2)])
    await servers.grow(1)
    await servers.restore()
    await build(replica())
    assert model.rows() == [0, 1, 2, 3, 4]


async def test_an_event_that_was_received_but_not_stored_counts(servers, seen):
    await servers.overwrite()
    with pytest.raises(CheckpointError, match="another event"):
        async with serving(listen(servers.conn, seen, checkpoint_events=100)):
            await servers.restore()
    assert seen.checkpoints == [0, 1, 2, 3]


# --- on_ahead="wait"


@always_both_protocols
@each_source
@each_kind
@each_new_log
async def test_a_waiting_listener_skips_nothing_and_continues_after_a_rebuild(servers, replica, model, source, new_log):
    count = await write_new_log(servers, new_log)
    listener = replica(on_ahead="wait", **source)
    async with serving(listener) as service:
        await servers.restore()
        written = await servers.grow(5)
        await trio.sleep(10)
        assert (problem_of(service), service.is_ready, model.rows()) == (MISMATCH, False, [0, 1, 2, 3])
        assert (listener.status.state, listener.status.lag_seconds) == (ListenerState.OFFLINE, None)
        assert isinstance(listener.status.last_error, CheckpointError)
        assert not await listener.has_reached(Position(0, 0) if source else 0, within=5)
        with pytest.raises(CheckpointError, match="cannot be patched"):
            await listener.patch(model.insert)
        await replica(**source).rebuild(model.clear)
        await listener.reached(written)
        assert (problem_of(service), service.is_ready, model.rows()) == (None, True, list(range(count + 5)))


async def test_a_waiting_listener_says_what_it_waits_for_and_stops_at_once(servers, replica, caplog):
    async with serving(replica(on_ahead="wait")):
        await servers.restore()
        await trio.sleep(70)
        left_at = trio.current_time()
    assert trio.current_time() - left_at < 1
    assert alarms(caplog) == ["ERROR"]
    assert "for its checkpoint to be moved" in caplog.text


@pytest.mark.parametrize("has_id", [False, True])
async def test_a_log_that_has_only_grown_does_not_fit_but_a_moved_checkpoint_does(servers, replica, model, has_id):
    await build(replica())
    if not has_id:
        await store_text(model, "3@people")
    await servers.restore()
    async with run_listeners(listener := replica(on_ahead="wait")) as service:
        written = await servers.grow(4)
        # The event that would show the difference is gone.
        await servers.writer.update_metadata("people", truncate_before=4)
        await servers.restore()
        await trio.sleep(10)
        assert (problem_of(service), model.rows()) == (MISMATCH, [0, 1, 2, 3])
        await store_text(model, "4@people")
        await listener.reached(written)
        assert (problem_of(service), model.rows()) == (None, [0, 1, 2, 3, 5])


@always_both_protocols
@each_source
@each_kind
@each_new_log
async def test_a_waiting_listener_continues_if_its_server_returns(servers, replica, model, source, new_log):
    await write_new_log(servers, new_log)
    listener = replica(on_ahead="wait", **source)
    async with serving(listener) as service:
        await servers.restore()
        assert problem_of(service) == MISMATCH
        await servers.switch(servers.original)
        await listener.reached(await servers.conn.append("people", new_events(1)))
        assert (problem_of(service), model.rows()) == (None, [0, 1, 2, 3, 4])


@pytest.mark.parametrize("version", ["26.1"])
async def test_a_proxy_can_return_to_the_original_server_without_a_reconnect(servers, seen, store):
    await build(listen(servers.conn, Seen(), checkpoints=store))
    proxy = servers.restored.faults.proxy()
    async with (
        open_connection(servers.restored.settings, connect=proxy.connect) as conn,
        run_listeners(listen(conn, seen, checkpoints=store, on_ahead="wait")) as service,
    ):
        assert problem_of(service) == MISMATCH
        proxy.switch(servers.original)
        await servers.conn.append("people", new_events(1))
        assert (await seen.wait_for(1), problem_of(service)) == ([4], None)


async def test_a_waiting_listener_continues_if_its_stored_checkpoint_is_in_the_backup(servers, seen, store):
    async def fail(*_):
        raise OSError("the disk is full")

    await store.store("people", "1@people")
    async with serving(listener := listen(servers.conn, seen, checkpoints=store, checkpoint_events=9, on_ahead="wait")):
        store.store = fail
        await servers.restore()
        del store.store
        await listener.reached(await servers.grow(3))
    assert seen.checkpoints == [2, 3, 2, 3, 4]


# --- no alarm


@each_kind
async def test_a_start_in_the_future_skips_events_on_purpose(servers, replica, model, caplog):
    listener = replica(start=6)
    async with serving(listener) as service:
        await replica(start=6).catch_up()
        await listener.reached(await servers.conn.append("people", new_events(3)))
        assert (problem_of(service), alarms(caplog), model.rows()) == (None, [], [6])


@pytest.mark.parametrize("version", ["23.10"])
async def test_the_end_of_the_log_over_tcp_is_a_valid_checkpoint_over_grpc(node, conn, seen, store, caplog):
    await conn.append("pets", new_events(1))
    await store.store(ALL, f"{await conn.head()}@$all")
    async with connect(node) as grpc:
        await listen(grpc, seen, checkpoints=store, **LOG).catch_up()
        async with serving(listen(grpc, seen, checkpoints=store, **LOG)) as service:
            await conn.append("people", new_events(2))
            await seen.wait_for(2)
            assert problem_of(service) is None
    assert alarms(caplog) == []


@pytest.mark.parametrize(("version", "source"), [("5.0", {}), ("5.0", LOG), *[("26.1", s) for s in ({}, LOG, INDEX)]])
async def test_a_follower_that_lags_causes_no_alarm(autojump_clock, version, source, store, caplog):
    options = {"checkpoints": store, **source}
    async with behind_load_balancer(version) as (conn, balancer):
        await conn.append("people", new_events(2))
        await balancer.lag(500)
        await conn.append("people", new_events(2))
        async with serving(listener := listen(conn, seen := Seen(), **options)) as service:
            balancer.switch()
            await trio.sleep(5)
            with trio.fail_after(5):
                await listener.catch_up()
                await listen(conn, seen, **options).catch_up()
            await balancer.lag(0)
            await listener.reached(await conn.append("people", new_events(1), require_master=False))
            assert (problem_of(service), alarms(caplog), len(seen.checkpoints)) == (None, [], 5)


# --- catch_up, reached and patch


@always_both_protocols
@each_source
@each_kind
@each_new_log
async def test_a_listener_of_another_process_has_reached_nothing(servers, replica, model, source, new_log):
    await build(replica(**source))
    observer = replica(**source)
    await observer.catch_up()
    count = await write_new_log(servers, new_log)
    await servers.restore()
    first = Position(0, 0) if source else 0
    for call in observer.catch_up, partial(observer.reached, first), partial(observer.patch, model.insert, atomic=True):
        with pytest.raises(CheckpointError):
            await call()
    assert (await observer.has_reached(first, within=5), model.rows()) == (False, [0, 1, 2, 3])
    await observer.rebuild(model.clear)
    await build(observer)
    assert model.rows() == list(range(count))


@each_kind
async def test_with_on_ahead_wait_they_wait_for_the_rebuild(servers, replica, model):
    async def wait(call):
        await call()
        rows.append(model.rows())

    await build(replica())
    await servers.overwrite(1)
    await servers.restore()
    rows = []
    observer = replica(on_ahead="wait")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait, observer.catch_up)
        nursery.start_soon(wait, partial(observer.reached, 3))
        await trio.sleep(10)
        await replica().rebuild(model.clear)
        await trio.sleep(10)
        assert rows == []
        await build(replica())
    assert [each[:4] for each in rows] == [[0, 1, 2, 3]] * 2


@each_kind
async def test_a_paused_listener_is_not_patched_with_the_events_of_another_log(servers, replica, model):
    await build(replica())
    await servers.overwrite()
    await servers.restore()
    async with run_listeners(listener := replica(paused=True)):
        for call in partial(listener.patch, model.insert), partial(listener.reached, 3):
            with pytest.raises(CheckpointError, match="another event"):
                await call()
    assert model.rows() == [0, 1, 2, 3]


async def test_a_patch_stops_if_the_server_is_restored_meanwhile(servers, seen):
    async def handle(event):
        patched.append(event.number)
        if event.number == 0:
            await servers.restore()

    patched = []
    await servers.overwrite()
    async with serving(listener := listen(servers.conn, seen, page_size=1)):
        await listener.pause()
        with pytest.raises(CheckpointError, match="another event"):
            await listener.patch(handle)
    assert patched in ([0], [0, 1])


async def test_a_listener_that_has_stopped_has_reached_nothing(servers, replica):
    await build(listener := replica())
    await servers.overwrite()
    await servers.restore()
    with pytest.raises(CheckpointError):
        await listener.run()
    with pytest.raises((CheckpointError, SubscriptionDropped)):
        await listener.reached(3)


async def test_reached_checks_each_server_once(conn, node, seen, store, monkeypatch):
    await conn.append("people", new_events(2))
    await build(listen(conn, seen, checkpoints=store))
    observer = listen(conn, seen, checkpoints=store)
    monkeypatch.setattr(conn._engine.requests, "call", call := AsyncMock(wraps=conn._engine.requests.call))
    for _ in range(100):
        await observer.reached(1)
    # The end of the stream, and the last handled event.
    assert call.call_count == 2


@each_kind
@pytest.mark.parametrize("paused", [False, True])
async def test_a_release_step_fails(servers, replica, paused):
    await build(replica())
    await servers.restore()
    with pytest.raises(CheckpointBeyondEnd):
        await build(replica(paused=paused))


async def test_catch_up_of_a_standby_fails_until_the_rebuild(servers, replica, model):
    async with serving(active := replica()), serving(standby := replica()):
        await active.pause()
        await servers.restore()
        with pytest.raises(CheckpointBeyondEnd):
            await standby.catch_up()
        await active.rebuild(model.clear)
        active.resume()
        await standby.catch_up()
        assert model.rows() == [0, 1]


async def test_catch_up_outlasts_an_outage_of_the_store(conn, seen, store):
    async def fail_once(_):
        del store.load
        raise DatabaseUnavailable("it is down")

    await store.store("people", "3@people")
    store.load = fail_once
    with pytest.raises(CheckpointBeyondEnd):
        await listen(conn, seen, checkpoints=store).catch_up()


@each_api
@pytest.mark.parametrize(
    "store_class", [FileCheckpoints, SqliteCheckpoints, pytest.param(PostgresCheckpoints, marks=pytest.mark.postgres)]
)
def test_catch_up_fails_on_an_empty_server_in_each_api(face, store_class, event_store_server, request):
    place = request.getfixturevalue("dsn" if store_class is PostgresCheckpoints else "path")

    async def prepare(store):
        async with store.hold("people"):
            await store.store("people", "3@people")

    async def handle(*_):
        pass

    async def main():
        async with face.block(face.module.open_connection(event_store_server.settings)) as conn:
            options = {"checkpoints": store_class(place)}
            listener = face.module.Listener(conn, "people", face.function(handle), **options)
            with pytest.raises(CheckpointBeyondEnd) as caught:
                await face.do(listener.catch_up())
        assert (caught.value.ours, caught.value.servers_last) == (3, None)

    trio.run(prepare, store_class(place))
    face.run(main())


# --- only some partitions have come past the backup


async def build_one_partition(replica, model, **source):
    async def handle(event, db):
        if event.number == 0:
            await trio.sleep_forever()
        await model.insert(event, db)

    async with running(replica(handle, **source)):
        await trio.sleep(4)


@only_partitions
@each_source
async def test_the_furthest_partition_counts(servers, replica, model, source):
    await build_one_partition(replica, model, **source)
    await servers.restore()
    for call in ("catch_up", "run"):
        with pytest.raises(CheckpointBeyondEnd), trio.fail_after(10):
            await getattr(replica(**source), call)()


@only_partitions
async def test_the_log_is_read_at_the_furthest_partition(servers, replica, model):
    await build_one_partition(replica, model, **LOG)
    await servers.grow(5)
    await servers.restore()
    with pytest.raises(CheckpointError, match="another log"), trio.fail_after(10):
        await replica(**LOG).run()


@only_partitions
async def test_an_idle_partition_knows_the_events_that_it_has_passed(servers, replica, model):
    async def handle(event, db):
        if event.number == 2:
            await trio.sleep_forever()
        await model.insert(event, db)

    def partitioned(handle):
        return listen(servers.conn, handle, checkpoints=model.store(), partitions=2, key=lambda each: keys[each.id])

    # The keys 0 and 1 belong to different partitions. One of them gets only events that the restore keeps.
    keys = defaultdict(int, {event.id: int(event.number > 1) async for event in servers.conn.read_stream("people")})
    async with running(partitioned(handle)):
        await trio.sleep(4)
    await servers.overwrite()
    await servers.restore()
    with pytest.raises(CheckpointError, match="another event"), trio.fail_after(10):
        await partitioned(model.insert).run()


@only_partitions
@pytest.mark.parametrize("own", [(1, 4), (4,)], ids=["with an event", "before the first event"])
async def test_a_row_before_its_next_event_knows_the_events_that_it_has_passed(servers, model, own):
    async def handle(event, db):
        if event.number != 1:
            await trio.sleep_forever()
        await model.insert(event, db)

    def partitioned(handle):
        return listen(servers.conn, handle, checkpoints=model.store(), partitions=2, key=lambda each: keys[each.id])

    # The other partition hangs at event 0. This one passes events 2 and 3, and owns the new events with those numbers.
    await servers.conn.append("people", new_events(1))
    keys = defaultdict(int, {each.id: int(each.number not in own) async for each in servers.conn.read_stream("people")})
    async with trio.open_nursery() as nursery:
        await nursery.start(partitioned(handle).run)
        await trio.sleep(4)
        nursery.cancel_scope.cancel()
    await servers.overwrite()
    await servers.restore()
    with pytest.raises(CheckpointError, match="another event at 3"), trio.fail_after(10):
        await partitioned(model.insert).run()


# --- an index accepts any position


@with_indexes
@each_spelling
@each_kind
async def test_a_checkpoint_of_another_log_is_noticed_at_the_start(servers, replica, model, source):
    await build(replica(**source))
    await servers.grow(5)
    await servers.restore()
    for call in ("catch_up", "run"):
        with pytest.raises(CheckpointError, match="another log"), trio.fail_after(10):
            await getattr(replica(**source), call)()
    assert model.rows() == [0, 1, 2, 3]


@with_indexes
@each_kind
async def test_a_new_server_is_checked_before_its_first_event(servers, replica, model):
    await servers.grow(5)
    with pytest.raises(CheckpointError, match="another log"):
        async with serving(replica(**INDEX)):
            await servers.restore()
    assert model.rows() == [0, 1, 2, 3]


@with_indexes
async def test_the_last_received_event_counts_although_it_is_not_stored(servers, seen):
    await servers.grow(5)
    with pytest.raises(CheckpointError, match="another log"):
        async with serving(listen(servers.conn, seen, checkpoint_events=100, **INDEX)):
            await servers.restore()


async def store_position(conn, store, offset):
    """Store a position in the middle of the log, and return a function that recognizes a read of the log there."""
    commit = (await conn.append(unique("people"), NewEvent("Born"))).position.commit + offset
    await conn.append(unique("people"), new_events(2))
    await store.store(ALL, f"{Position(commit, commit)}@$all")
    return lambda read: (
        read.all.position.commit_position == commit and not (read.HasField("filter") or read.read_direction)
    )


@with_indexes
async def test_a_scavenged_position_is_read_only_at_the_start_and_causes_no_alarm(conn, node, store, seen):
    is_check = await store_position(conn, store, 0)
    await scavenge(conn, people=1)
    reads = record_reads(node)
    listener = listen(conn, seen, checkpoints=store, **INDEX)
    async with serving(listener) as service:
        # One read tests the position, and one looks for an event whose id the checkpoint lacks.
        assert (problem_of(service), len(seen.checkpoints), sum(map(is_check, reads))) == (None, 2, 2)
        await listener.pause()
        reads.clear()
        listener.resume()
        await trio.sleep(1)
        await listener.catch_up()
    assert not any(map(is_check, reads))


@with_indexes
@pytest.mark.parametrize(("offset", "problem"), [(0, None), (7, MISMATCH)])
@pytest.mark.service_user
async def test_the_check_outlasts_an_outage_and_allows_a_pause(conn, node, store, offset, problem):
    async def fail(read):
        if is_check(read) and not has_failed.is_set():
            has_failed.set()
            node.faults.restart(down=300)

    async def pause_during_the_outage():
        await has_failed.wait()
        await trio.sleep(150)
        with trio.fail_after(1):
            await listener.pause()
        assert seen.checkpoints == []
        listener.resume()

    has_failed = trio.Event()
    is_check = await store_position(conn, store, offset)
    before_reads(node, fail)
    listener = listen(conn, seen := Seen(), checkpoints=store, on_ahead="wait", **INDEX)
    with trio.fail_after(1000):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pause_during_the_outage)
            async with run_listeners(listener) as service:
                # The stall of the outage leaves the status a moment later.
                await trio.sleep(400)
                assert (problem_of(service), len(seen.checkpoints)) == (problem, 0 if problem else 2)


@with_indexes
async def test_one_failed_read_causes_no_alarm(conn, node, store, seen):
    async def fail(read):
        if is_check(read) and failures:
            raise failures.pop()

    failures = [CallFailed(Status.UNKNOWN, "Unexpected ReadAllResult: Error")]
    is_check = await store_position(conn, store, 0)
    before_reads(node, fail)
    await build(listen(conn, seen, checkpoints=store, **INDEX))
    assert (failures, len(seen.checkpoints)) == ([], 2)


@pytest.mark.parametrize("is_rebuilt", [False, True])
async def test_a_follower_is_checked_once_it_has_reached_the_checkpoint(autojump_clock, model, seen, is_rebuilt):
    store = model.store()
    async with behind_load_balancer("26.1") as (conn, balancer):
        await balancer.lag(500)
        async with store.hold(ALL):
            await store_position(conn, store, 7)
        balancer.switch()
        async with run_listeners(listen(conn, seen, checkpoints=store, on_ahead="wait", **INDEX)) as service:
            assert problem_of(service) is None
            if is_rebuilt:
                await listen(conn, seen, checkpoints=model.store(), **INDEX).rebuild(model.clear)
                await trio.sleep(3)
            await balancer.lag(0)
            await trio.sleep(600)
            assert (problem_of(service), len(seen.checkpoints)) == ((None, 3) if is_rebuilt else (MISMATCH, 0))


# --- the command line


@pytest.mark.slow
async def test_doctor_fails_while_the_replicas_wait(conn, model, seen, event_store_server):
    def doctor():
        url = f"esdb://admin:changeit@127.0.0.1:{event_store_server.settings.port}?tls=false"
        command = [sys.executable, "-m", "trio_extreme", "doctor", "--strict", url, "--sqlite", model.path]
        result = subprocess.run(command, capture_output=True, check=False)
        return result.returncode, MISMATCH.encode() in result.stdout + result.stderr

    await store_text(model, "1@people")
    first, second = (listen(conn, seen, checkpoints=model.store(), standby=True, on_ahead="wait") for _ in range(2))
    async with run_listeners(first) as service, run_listeners(second):
        await conn.append("people", new_events(3))
        await trio.sleep(15)
        assert (seen.checkpoints, doctor()) == ([], (1, True))
        await second.rebuild(model.clear)
        await trio.sleep(15)
        assert (problem_of(service), doctor()) == (None, (0, False))


# --- real servers too


@pytest.mark.server
async def test_catch_up_rejects_a_checkpoint_past_the_end_of_a_stream(conn, store, seen):
    stream = unique("people")
    await conn.append(stream, new_events(2))
    await store.store(stream, f"2@{stream}")
    with pytest.raises(CheckpointBeyondEnd):
        await listen(conn, seen, checkpoints=store).catch_up()


@always_both_protocols
@pytest.mark.server
async def test_a_position_inside_a_record_is_rejected_with_or_without_indexes(conn, store, seen):
    await store_position(conn, store, 7)
    only = Filter.by_stream(f"$idx-ce-{unique('people')}")
    listener = listen(conn, seen, ALL, filter=only, checkpoints=store)
    with pytest.raises(CheckpointError, match="another log"):
        await listener.catch_up()
    with pytest.raises(CheckpointError, match="another log"):
        await listener.run()
    assert seen.checkpoints == []
