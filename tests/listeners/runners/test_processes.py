"""Replicas in processes of their own, which are killed and frozen, like their database and their server."""

import json
import os
import socket
from collections import Counter
from contextlib import contextmanager, suppress
from functools import partial
from random import Random

import pytest
import trio

from tests.listeners.runners.patching import Patcher
from tests.listeners.runners.replica import SETUP
from tests.sessions.steps import GRPC, TCP
from tests.support.checkpoint_texts import without_id
from tests.support.drivers import DRIVERS
from tests.support.helpers import new_events
from tests.support.hosted_databases import Hosted
from tests.support.listening import Seen, listen, running
from tests.support.read_models import PostgresModel, SqliteModel, until
from tests.support.replica_processes import Table, node, start, suffer, url_of
from trio_extreme import (
    ConnectionLost,
    FileCheckpoints,
    ListenerState,
    NewEvent,
    NotReady,
    OperationTimedOut,
    OutcomeUnknown,
    Settings,
    SqliteCheckpoints,
    open_connection,
)

__all__ = ["node", "start"]

CHECKPOINT = "SELECT checkpoint FROM trio_extreme_checkpoints"


@pytest.mark.parametrize("make", [SqliteCheckpoints, pytest.param(FileCheckpoints, marks=pytest.mark.long)])
@pytest.mark.slow
async def test_the_lock_of_a_file_ends_with_its_process(conn, node, start, tmp_path, make):
    path = tmp_path / ("model.db" if make is SqliteCheckpoints else "model.json")
    holder = start("tests.listeners.runners.replica", url_of(node.port), path)
    await holder.started()
    seen = Seen()
    waiting = listen(conn, seen, checkpoints=make(path), standby=True)
    async with running(waiting):
        await waiting.reached(await conn.append("people", new_events(2)))
        assert (waiting.status.state, seen.checkpoints) == (ListenerState.WAITING, [])
        holder.kill()
        await waiting.reached(await conn.append("people", new_events(1)))
    assert seen.checkpoints == [2]
    if make is SqliteCheckpoints:
        assert SqliteModel(path).rows() == [0, 1]


def replica_here(conn, model, timeout):
    async def handle(event, db):
        await db.execute("INSERT INTO seen VALUES (%s, 0)", [event.number])

    return listen(conn, handle, checkpoints=model.store(timeout=timeout), standby=True)


@pytest.mark.postgres
async def test_a_replica_takes_over_from_one_that_is_killed_in_a_long_query(conn, node, start, dsn):
    model = PostgresModel(dsn)
    holder = start("tests.listeners.runners.replica", url_of(node.port), dsn, "--halt=query", "--timeout=1000")
    await holder.started()
    waiting = replica_here(conn, model, 1000)
    async with running(waiting):
        written = await conn.append("people", new_events(1))
        await until(lambda: model.query("SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'"))
        holder.kill()
        with trio.fail_after(10):
            await waiting.reached(written)
    assert model.query("SELECT * FROM seen") == [(0, 0)]


@pytest.mark.postgres
@pytest.mark.parametrize("place", ["idle", "transaction", "pipeline", "copy"])
async def test_a_replica_takes_over_from_a_frozen_one_which_then_commits_nothing(conn, node, start, dsn, place):
    model = PostgresModel(dsn)
    holder = start(
        "tests.listeners.runners.replica", url_of(node.port), dsn, *([] if place == "idle" else ["--halt", place])
    )
    await holder.started()
    if place == "idle":
        holder.freeze()
    written = await conn.append("people", new_events(1))
    await until(holder.is_frozen)
    waiting = replica_here(conn, model, 2)
    async with running(waiting):
        with trio.fail_after(20):
            await waiting.reached(written)
        holder.thaw()
        # It has noticed its loss when it is connected again.
        await until(
            lambda: len(model.query("SELECT FROM pg_stat_activity WHERE application_name = 'trio_extreme'")) > 1
        )
    await conn.append("people", new_events(1))
    await until(lambda: len(model.rows()) > 1)
    assert model.query("SELECT * FROM seen ORDER BY number") == [(0, 0), (1, holder.process.pid)]


def is_bad(number):
    return number % 50 == 7


class Writer:
    """Appends one event after another, each exactly once, whatever happens to the server."""

    def __init__(self):
        self.written = 0
        self.should_end = False

    async def run(self, conn):
        while not self.should_end:
            event, expected = NewEvent("Bad" if is_bad(self.written) else "Happened"), self.written - 1
            while self.written == expected + 1:
                with suppress(ConnectionLost, NotReady, OperationTimedOut, OutcomeUnknown):
                    await conn.append("people", event, expected=expected)
                    self.written += 1
                await trio.sleep(0.03)


def choose_faults(random, count):
    """Return targets and faults. Each round has every pair once, and begins with the quick ones."""
    faults = []
    while len(faults) < count:
        first = [("replica", "kill"), ("replica", "freeze"), ("database", "kill"), ("database", "stop")]
        first += [("server", "kill"), ("table", "lock"), ("table", "add_column"), ("table", "rebuild")]
        later = [("replica", "stop"), ("database", "freeze"), ("server", "freeze"), ("server", "stop")]
        later += [("host", each) for each in ("fail_over", "become_read_only", "rotate_password", "restore")]
        faults += random.sample(first, len(first)) + random.sample(later, len(later))
    return faults[:count]


@contextmanager
def logging_faults(folder, seed):
    """Yield a file for the faults and the replicas' logs. A failure names it, and the seed."""
    with (folder / "faults.log").open("a", buffering=1) as log:
        print(f"FAULTS_SEED={seed!r}", file=log)
        try:
            yield log
        except BaseException as error:
            error.add_note(f"FAULTS_SEED={seed!r} repeats these faults; the log is in {log.name}")
            raise


@pytest.mark.postgres
@pytest.mark.parametrize(
    ("version", "count", "driver"),
    [
        (GRPC, 8, "trio"),
        *(pytest.param(each, 48, "trio", marks=pytest.mark.long) for each in (TCP, GRPC)),
        *(pytest.param(GRPC, 16, each, marks=pytest.mark.long) for each in DRIVERS),
    ],
)
async def test_every_event_counts_once_through_kills_freezes_restarts_and_migrations(
    start, postgres, dsn, tmp_path, *, version, count, driver
):
    # The short run is the same each time.
    seed = os.environ.get("FAULTS_SEED") or (f"{version} {count}" if count == 8 else os.urandom(4).hex())
    random = Random(seed)
    PostgresModel(dsn).query(SETUP)
    with logging_faults(tmp_path, seed) as log, Hosted(postgres, tmp_path, random) as host:
        faults = choose_faults(random, count)
        setting = {"version": version, "driver": driver, "random": random, "host": host, "log": log}
        await run_with_faults(partial(start, log=log), postgres, tmp_path, faults, **setting)


async def run_with_faults(start, postgres, tmp_path, faults, *, version, driver, random, host, log):
    model, writer = PostgresModel(postgres.dsn), Writer()
    with socket.create_server(("127.0.0.1", 0)) as free, socket.create_server(("127.0.0.1", 0)) as free_too:
        port, http_port = free.getsockname()[1], free_too.getsockname()[1]
    options = ["--as", version, "--port", port, "--http-port", http_port, "--persist", tmp_path / "events.db", "--json"]
    server = start("trio_extreme", "serve", *options)
    assert json.loads(await server.started())["http_port"] == http_port
    url = url_of(port if version == TCP else http_port, version)
    module, option = ("replica", "--park") if driver == "trio" else ("bridge_replica", driver)
    replicas = [start(f"tests.listeners.runners.{module}", url, host.address_file, option) for _ in range(2)]
    for replica in replicas:
        await replica.started()

    await until(lambda: model.query("SELECT to_regclass('trio_extreme_checkpoints')") != [(None,)])
    pids = set()

    def has_moved(checkpoint):
        assert server.process.poll() is None, "the server has ended; another program may have taken its port"
        assert [replica.process.poll() for replica in replicas] == [None, None]
        return model.query(CHECKPOINT) != checkpoint

    async def working_replica():
        """Wait until an event is handled that is not written yet, and return the replica that did it."""
        sql = f"SELECT pid FROM seen WHERE number > {writer.written}"  # noqa: S608 - a number
        # A rebuild may take any time on a busy machine, as long as it moves.
        while not model.query(sql):
            await until(partial(has_moved, model.query(CHECKPOINT)), 0.1)
        pids.update(model.query(sql))
        return next(replica for replica in replicas if (replica.process.pid,) in model.query(sql))

    def make_script():
        return listen(conn, model.insert, checkpoints=store)

    # A new store would create the table of checkpoints while a restore has dropped it.
    store = model.store(setup="")
    settings = Settings.from_url(url).replace(max_reconnect_delay=0.5)
    patcher = Patcher(postgres.dsn, "SELECT 'people', number FROM seen")
    async with open_connection(settings) as conn, trio.open_nursery() as nursery:
        nursery.start_soon(writer.run, conn)
        nursery.start_soon(patcher.run, make_script)
        working = await working_replica()
        victims = {"database": postgres, "server": server, "table": Table(conn, model, random), "host": host}
        for target, fault in faults:
            print(f"--- after {writer.written} events: {target} {fault}", file=log)
            await suffer(working if target == "replica" else victims[target], fault, random)
            # Otherwise the next fault hits them while they recover.
            if random.random() < 0.7:
                working = await working_replica()
            assert [replica.process.poll() for replica in replicas] == [None, None]
        await working_replica()
        writer.should_end = True
        patcher.stop()
    checkpoint = [(f"{writer.written - 1}@people",)]
    await until(lambda: without_id(model.query(CHECKPOINT)) == checkpoint, 0.1)
    bad = set(filter(is_bad, range(writer.written)))
    assert Counter(model.rows()) == Counter(set(range(writer.written)) - bad)
    async with open_connection(settings) as conn:
        assert {event.number async for event in conn.read_stream("parked")} == bad
        await patcher.check(make_script())
    assert len(pids) > 1
