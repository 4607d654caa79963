"""Listeners and `catch_up` report a checkpoint of another log, and nothing else."""

import subprocess
import sys
from contextlib import asynccontextmanager
from math import inf

import pytest
import trio

from tests.checkpoints.models import SETUP, PostgresModel, SqliteModel
from tests.listeners.sources.restoring import AHEAD, OTHER_LOG, OVERTAKEN, alarms, open_servers, problem_of
from tests.sessions.steps import always_both_protocols
from tests.support.apis import each_api
from tests.support.database_clock import jumping_between_statements
from tests.support.helpers import new_events
from tests.support.index_lag import IndexLag
from tests.support.indexes import connect
from tests.support.listening import Seen, listen, running
from tests.support.load_balancer import behind_load_balancer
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
    ServerError,
    SqliteCheckpoints,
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


# --- the log overtakes the checkpoint


@always_both_protocols
@each_source
@each_kind
async def test_skipped_events_stay_in_the_status_until_a_restart(servers, replica, model, source, caplog):
    listener = replica(**source)
    async with serving(listener) as service:
        await servers.restore()
        assert (problem_of(service), alarms(caplog)) == (AHEAD, ["WARNING"])
        await servers.grow(5)
        await trio.sleep(3)
        assert (problem_of(service), service.is_ready, listener.status.lag_seconds) == (OVERTAKEN, True, 0)
        await listener.pause()
        listener.resume()
        await servers.restore()
        await listener.reached(await servers.grow())
        assert (problem_of(service), alarms(caplog)) == (OVERTAKEN, ["WARNING", "ERROR"])
        assert len(model.rows()) < 4 + 5 + 3
    async with serving(listener) as service:
        assert problem_of(service) is None


@each_kind
@pytest.mark.parametrize("count", [0, 3], ids=["ahead", "overtaken"])
@pytest.mark.parametrize("is_remote", [False, True])
async def test_a_rebuild_repairs_the_read_model_and_the_status(servers, replica, model, count, is_remote):
    listener = replica()
    async with serving(listener) as service:
        await servers.restore()
        await listener.reached(await servers.grow(count))
        assert problem_of(service) == (OVERTAKEN if count else AHEAD)
        await (replica() if is_remote else listener).rebuild(model.clear)
        assert is_remote or problem_of(service) is None
        await listener.catch_up()
        await listener.reached(await servers.grow())
        assert (problem_of(service), model.rows()) == (None, list(range(5 + count)))


@always_both_protocols
@each_source
@pytest.mark.parametrize("reconnects", [False, True])
async def test_a_listener_that_receives_nothing_notices_it_too(servers, replica, source, reconnects, caplog):
    listener = replica(**source)
    async with serving(listener) as service:
        await servers.restore()
        await listener.pause()
        if reconnects:
            await servers.restore()
        await servers.grow(4)
        await trio.sleep(2)
        assert (problem_of(service), alarms(caplog)) == (OVERTAKEN, ["WARNING", "ERROR"])


async def test_without_a_reconnect_the_clock_of_the_server_does_not_matter(autojump_clock, version, seen):
    async with open_servers(version, now=lambda: 1e9) as servers, serving(listen(servers.conn, seen)) as service:
        await servers.restore()
        await servers.grow(2)
        await trio.sleep(5)
        await servers.grow(1)
        await seen.wait_for(5)
        assert problem_of(service) == OVERTAKEN


@always_both_protocols
@each_source
async def test_nothing_was_skipped_if_the_original_server_returns(servers, replica, model, source, caplog):
    listener = replica(**source)
    async with serving(listener) as service:
        await servers.restore()
        await servers.switch(servers.original)
        await listener.reached(await servers.conn.append("people", new_events(1)))
        assert (problem_of(service), alarms(caplog), model.rows()) == (None, ["WARNING"], [0, 1, 2, 3, 4])


@pytest.mark.parametrize("version", ["26.1"])
async def test_a_proxy_can_send_reads_to_the_original_server_before_the_subscription(servers, seen, store, caplog):
    proxy = servers.restored.faults.proxy()
    await store.store("people", "3@people")
    async with (
        open_connection(servers.restored.settings, connect=proxy.connect) as conn,
        run_listeners(listen(conn, seen, checkpoints=store)) as service,
    ):
        await trio.sleep(1)
        proxy.switch(servers.original)
        await trio.sleep(3)
        servers.restored.faults.kill()
        await servers.conn.append("people", new_events(1))
        assert await seen.wait_for(1) == [4]
        assert (problem_of(service), alarms(caplog)) == (None, ["WARNING"])


async def test_nothing_was_skipped_if_the_stored_checkpoint_is_in_the_backup(servers, seen, store, caplog):
    listener = listen(servers.conn, seen, checkpoints=store, checkpoint_events=100)
    await store.store("people", "1@people")

    async def fail_once(*_):
        del store.store
        await servers.grow(1)
        raise DatabaseUnavailable("it is down")

    async with serving(listener) as service:
        await servers.restore()
        store.store = fail_once
        await listener.pause()
        listener.resume()
        await trio.sleep(2)
        await listener.reached(await servers.grow(2))
        assert (problem_of(service), alarms(caplog), seen.checkpoints) == (None, ["WARNING"], [2, 3, 2, 3, 4])


@each_kind
async def test_a_start_in_the_future_skips_events_on_purpose(servers, replica, model, caplog):
    listener = replica(start=6)
    async with serving(listener) as service:
        await replica(start=6, on_ahead="raise").catch_up()
        await listener.reached(await servers.conn.append("people", new_events(3)))
        assert (problem_of(service), alarms(caplog), model.rows()) == (None, ["WARNING"], [6])


@pytest.mark.parametrize("version", ["23.10"])
async def test_the_end_of_the_log_over_tcp_is_a_valid_checkpoint_over_grpc(node, conn, seen, store, caplog):
    await conn.append("pets", new_events(1))
    await store.store(ALL, f"{await conn.head()}@$all")
    async with connect(node) as grpc:
        await listen(grpc, seen, checkpoints=store, on_ahead="raise", **LOG).catch_up()
        async with serving(listen(grpc, seen, checkpoints=store, **LOG)) as service:
            await conn.append("people", new_events(2))
            await seen.wait_for(2)
            assert problem_of(service) is None
    assert alarms(caplog) == []


@pytest.mark.parametrize(("version", "source"), [("5.0", {}), ("5.0", LOG), *[("26.1", s) for s in ({}, LOG, INDEX)]])
async def test_a_follower_that_lags_causes_no_alarm(autojump_clock, version, source, store, caplog):
    options = {"checkpoints": store, "on_ahead": "raise", **source}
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


# --- catch_up


@always_both_protocols
@each_source
@each_kind
async def test_catch_up_obeys_on_ahead_for_a_listener_of_another_process(servers, replica, model, source, caplog):
    await build(replica(**source))
    strict = replica(on_ahead="raise", **source)
    await strict.catch_up()
    await servers.restore()
    with pytest.raises(CheckpointBeyondEnd):
        await strict.catch_up()
    lenient = replica(**source)
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(lenient.catch_up)
    assert alarms(caplog) == ["WARNING"]
    await strict.rebuild(model.clear)
    await build(strict)
    assert model.rows() == [0, 1]


@each_kind
@pytest.mark.parametrize("paused", [False, True])
async def test_a_release_step_fails(servers, replica, paused):
    await build(replica())
    await servers.restore()
    with pytest.raises(CheckpointBeyondEnd):
        await build(replica(on_ahead="raise", paused=paused))


async def test_catch_up_of_a_standby_fails_until_the_rebuild(servers, replica, model):
    standby = replica(on_ahead="raise")
    async with serving(replica()), serving(standby):
        await servers.restore()
        with pytest.raises(CheckpointBeyondEnd):
            await standby.catch_up()
        await replica().rebuild(model.clear)
        await standby.catch_up()
        assert model.rows() == [0, 1]


async def test_catch_up_outlasts_an_outage_of_the_store(conn, seen, store):
    async def fail_once(_):
        del store.load
        raise DatabaseUnavailable("it is down")

    await store.store("people", "3@people")
    store.load = fail_once
    with pytest.raises(CheckpointBeyondEnd):
        await listen(conn, seen, checkpoints=store, on_ahead="raise").catch_up()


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
            options = {"checkpoints": store_class(place), "on_ahead": "raise"}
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
async def test_the_furthest_partition_counts(servers, replica, model, source, caplog):
    await build_one_partition(replica, model, **source)
    await servers.restore()
    for call in ("catch_up", "run"):
        with pytest.raises(CheckpointBeyondEnd), trio.fail_after(10):
            await getattr(replica(on_ahead="raise", **source), call)()
    async with run_listeners(replica(**source)) as service:
        assert problem_of(service) == AHEAD
        await servers.grow(5)
        await trio.sleep(2)
        assert (problem_of(service), alarms(caplog)) == (OVERTAKEN, ["WARNING", "ERROR"])


@only_partitions
async def test_the_log_is_read_at_the_furthest_partition(servers, replica, model):
    await build_one_partition(replica, model, **LOG)
    await servers.grow(5)
    await servers.restore()
    async with run_listeners(replica(**LOG)) as service:
        await trio.sleep(5)
        assert problem_of(service) == OTHER_LOG
        await replica(**LOG).rebuild(model.clear)
        await replica(**LOG).catch_up()
        assert (problem_of(service), model.rows()) == (None, list(range(7)))


# --- an index accepts any position


@with_indexes
@each_spelling
@each_kind
async def test_a_checkpoint_of_another_log_is_noticed_at_the_start(servers, replica, model, source, caplog):
    await build(replica(**source))
    await servers.grow(5)
    await servers.restore()
    for call in ("catch_up", "run"):
        with pytest.raises(CheckpointError, match="another log"), trio.fail_after(10):
            await getattr(replica(on_ahead="raise", **source), call)()
    assert model.rows() == [0, 1, 2, 3]
    async with serving(listener := replica(**source)) as service:
        await servers.restore()
        assert (problem_of(service), service.is_ready, alarms(caplog)) == (OTHER_LOG, True, ["WARNING"])
        await replica(**source).rebuild(model.clear)
        await listener.catch_up()
        assert (problem_of(service), model.rows()) == (None, list(range(7)))


@with_indexes
@each_kind
async def test_a_new_server_is_checked_before_its_first_event(servers, replica, model):
    await servers.grow(5)
    with pytest.raises(CheckpointError, match="another log"):
        async with serving(replica(on_ahead="raise", **INDEX)):
            await servers.restore()
    assert model.rows() == [0, 1, 2, 3]


@with_indexes
async def test_the_last_received_event_counts_although_it_is_not_stored(servers, seen):
    await servers.grow(5)
    async with serving(listen(servers.conn, seen, checkpoint_events=100, **INDEX)) as service:
        await servers.restore()
        assert problem_of(service) == OTHER_LOG


@with_indexes
async def test_catch_up_continues_from_a_checkpoint_of_another_log(servers, replica, model, monkeypatch):
    await build(replica(**INDEX))
    await servers.grow(5, "pets")
    await servers.restore()
    lag = IndexLag(servers.conn, monkeypatch)
    async with serving(replica(**INDEX)):
        lag.stop_at(await servers.conn.head())
        await servers.grow(1)
        with pytest.raises(trio.TooSlowError), trio.fail_after(2):
            await replica(**INDEX).catch_up()
        await lag.end()
        await replica(**INDEX).catch_up()
        assert model.rows() == [0, 1, 2, 2, 3]


async def store_position(conn, store, offset):
    """Store a position in the middle of the log, and return a function that recognizes a read of the log there."""
    commit = (await conn.append(unique("people"), NewEvent("Born"))).position.commit + offset
    await conn.append(unique("people"), new_events(2))
    await store.store(ALL, f"{Position(commit, commit)}@$all")
    return lambda read: (
        read.all.position.commit_position == commit and not (read.HasField("filter") or read.read_direction)
    )


@with_indexes
async def test_a_scavenged_position_is_read_once_and_causes_no_alarm(conn, node, store, seen):
    is_check = await store_position(conn, store, 0)
    await scavenge(conn, people=1)
    reads = record_reads(node)
    listener = listen(conn, seen, checkpoints=store, on_ahead="raise", **INDEX)
    async with serving(listener) as service:
        assert (problem_of(service), len(seen.checkpoints), sum(map(is_check, reads))) == (None, 2, 1)
        await listener.pause()
        reads.clear()
        listener.resume()
        await trio.sleep(1)
        await listener.catch_up()
    assert all(read.HasField("filter") or read.read_direction for read in reads)


@with_indexes
@pytest.mark.parametrize(("offset", "problem"), [(0, None), (7, OTHER_LOG)])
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
    listener = listen(conn, seen := Seen(), checkpoints=store, **INDEX)
    with trio.fail_after(1000):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pause_during_the_outage)
            async with serving(listener) as service:
                # The stall of the outage leaves the status a moment later.
                await trio.sleep(30)
                assert (problem_of(service), len(seen.checkpoints)) == (problem, 2)


@with_indexes
async def test_one_failed_read_causes_no_alarm(conn, node, store, seen):
    async def fail(read):
        if is_check(read) and failures:
            raise failures.pop()

    failures = [CallFailed(Status.UNKNOWN, "Unexpected ReadAllResult: Error")]
    is_check = await store_position(conn, store, 0)
    before_reads(node, fail)
    await build(listen(conn, seen, checkpoints=store, on_ahead="raise", **INDEX))
    assert (failures, len(seen.checkpoints)) == ([], 2)


@pytest.mark.parametrize("is_rebuilt", [False, True])
async def test_a_follower_is_checked_once_it_has_reached_the_checkpoint(autojump_clock, model, seen, is_rebuilt):
    store = model.store()
    async with behind_load_balancer("26.1") as (conn, balancer):
        await balancer.lag(500)
        async with store.hold(ALL):
            await store_position(conn, store, 7)
        balancer.switch()
        async with run_listeners(listen(conn, seen, checkpoints=store, **INDEX)) as service:
            assert problem_of(service) is None
            if is_rebuilt:
                await listen(conn, seen, checkpoints=model.store(), **INDEX).rebuild(model.clear)
                await trio.sleep(3)
            await balancer.lag(0)
            await seen.wait_for(2)
            assert problem_of(service) == (None if is_rebuilt else OTHER_LOG)


# --- the command line


@pytest.mark.slow
async def test_doctor_fails_even_after_a_standby_has_taken_over(conn, model, seen, event_store_server):
    def doctor():
        url = f"esdb://admin:changeit@127.0.0.1:{event_store_server.settings.port}?tls=false"
        command = [sys.executable, "-m", "trio_extreme", "doctor", "--strict", url, "--sqlite", model.path]
        result = subprocess.run(command, capture_output=True, check=False)
        return result.returncode, OVERTAKEN.encode() in result.stdout + result.stderr

    store = model.store()
    async with store.hold("people"):
        await store.store("people", "1@people")
    first, second = (listen(conn, seen, checkpoints=model.store(), standby=True) for _ in range(2))
    async with run_listeners(first) as service, run_listeners(second):
        await first.reached(await conn.append("people", new_events(3)))
        seen.errors[3] = [DatabaseUnavailable("it is down")]
        await second.reached(await conn.append("people", new_events(1)))
        await trio.sleep(15)
        assert (first.status.state, doctor()) == (ListenerState.WAITING, (1, True))
        await second.pause()
        await second.rebuild(model.clear)
        await trio.sleep(10)
        second.resume()
        await trio.sleep(15)
        assert (problem_of(service), doctor()) == (None, (0, False))


# --- real servers too


@pytest.mark.server
async def test_catch_up_rejects_a_checkpoint_past_the_end_of_a_stream(conn, store, seen):
    stream = unique("people")
    await conn.append(stream, new_events(2))
    await store.store(stream, f"2@{stream}")
    with pytest.raises(CheckpointBeyondEnd):
        await listen(conn, seen, checkpoints=store, on_ahead="raise").catch_up()


@always_both_protocols
@pytest.mark.server
async def test_a_position_inside_a_record_is_rejected_with_or_without_indexes(conn, store, seen):
    await store_position(conn, store, 7)
    only = Filter.by_stream(f"$idx-ce-{unique('people')}")
    listener = listen(conn, seen, ALL, filter=only, checkpoints=store, on_ahead="raise")
    with pytest.raises(CheckpointError, match="another log"):
        await listener.catch_up()
    # Where the log is read in place of an index, the server itself rejects the subscription.
    with pytest.raises((CheckpointError, ServerError), match="log"):
        await listener.run()
    assert seen.checkpoints == []
