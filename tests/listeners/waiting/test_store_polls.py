"""The listeners of a process poll PostgreSQL together: what that costs, and how soon a standby learns of a change."""

from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from tests.support.database_clock import jumping_between_statements
from tests.support.helpers import new_events
from tests.support.listening import listen
from tests.support.postgres import query, running_postgres
from tests.support.postgres_relay import relaying
from trio_extreme import ALL, Filter, ListenerState, PostgresCheckpoints, ReadModelVersion, open_connection
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.postgres

SETUP = "CREATE TABLE IF NOT EXISTS seen (number INTEGER)"
SESSIONS = "FROM pg_stat_activity WHERE application_name = 'active'"


@pytest.fixture(scope="module")
def postgres():
    """A server with room for two replicas of a hundred listeners."""
    with running_postgres() as server:
        query(server.dsn, "ALTER SYSTEM SET max_connections = 250")
        server.stop()
        server.start()
        yield server


@pytest.fixture
async def conn(dsn, mock_clock, monkeypatch):
    async with (
        jumping_between_statements(mock_clock, monkeypatch),
        open_node(port=None, version="23.10") as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        yield conn


class Steps(trio.abc.Instrument):
    """Counts how often the tasks of listeners and stores run."""

    count = 0

    def before_task_step(self, task):
        self.count += task.name.startswith(("trio_extreme.listeners", "trio_extreme.checkpoints"))


async def insert(event, db):
    db.defer("INSERT INTO seen VALUES (%s)", [event.number])


def listeners_of(conn, dsn, count, *, is_versioned=False, **options):
    def store_of(number):
        version = ReadModelVersion(f"m{number}", "1") if is_versioned else None
        # With this timeout, no heartbeat comes in between.
        return PostgresCheckpoints(dsn, setup=SETUP, version=version, timeout=600)

    options |= {"filter": Filter.by_stream("people"), "standby": True}
    return [listen(conn, insert, ALL, checkpoints=store_of(n), name=f"m{n}", **options) for n in range(count)]


@asynccontextmanager
async def replica(listeners):
    """Run listeners without `run_listeners`, and yield a cancel scope for each."""

    async def run(listener, scope, task_status):
        with scope:
            await listener.run(task_status=task_status)

    scopes = [trio.CancelScope() for _ in listeners]
    async with trio.open_nursery() as nursery:
        for listener, scope in zip(listeners, scopes, strict=True):
            await nursery.start(run, listener, scope)
        yield scopes
        nursery.cancel_scope.cancel()


async def seconds_until(condition):
    began = trio.current_time()
    with trio.fail_after(10):  # noqa: ASYNC912 - it waits unless the condition holds
        while not condition():  # noqa: ASYNC110 - a status has no event
            await trio.sleep(0.01)
    return trio.current_time() - began


async def stop(scopes, dsn, *, sessions_left=0):
    """Cancel listeners, and let no mock time pass until the server has released their locks."""
    for scope in scopes:
        scope.cancel()
    while len(query(dsn, f"SELECT {SESSIONS}")) > sessions_left:  # noqa: ASYNC110 - the server has no event
        await trio.lowlevel.checkpoint()


@pytest.mark.parametrize("count", [1, 20, pytest.param(100, marks=pytest.mark.long)])
async def test_statements_and_wake_ups_do_not_grow_with_the_listeners(conn, dsn, mock_clock, count):
    with relaying(dsn) as of_active, relaying(dsn) as of_standby:
        actives, standbys = (listeners_of(conn, relay.dsn, count) for relay in (of_active, of_standby))
        async with replica(actives), replica(standbys):
            await standbys[-1].reached(await conn.append("people", new_events(1)))
            await trio.sleep(2)
            of_active.round_trips = of_standby.round_trips = 0
            trio.lowlevel.add_instrument(steps := Steps())
            await trio.sleep(8)
            trio.lowlevel.remove_instrument(steps)
            # psycopg takes another round trip to prepare a statement, once for each connection.
            assert 10 <= of_active.round_trips <= 13
            assert 50 <= of_standby.round_trips <= 65
            assert steps.count < 350


@pytest.mark.parametrize("options", [{}, {"is_versioned": True}], ids=["one table", "versions"])
async def test_a_status_is_at_most_a_second_old_and_a_takeover_takes_three_tenths(conn, dsn, mock_clock, options):
    actives = listeners_of(conn, f"{dsn}?application_name=active", 5, **options)
    standbys = listeners_of(conn, dsn, 5, **options)
    async with replica(actives) as scopes, replica(standbys):
        for _ in range(3):
            place = (await conn.append("people", new_events(1))).position
            await trio.sleep(1)
            assert {(each.status.place >= place, each.status.lag_events) for each in standbys} == {(True, 0)}
        for number, left in ((4, 4), (0, 0)):
            await stop(scopes[number:], dsn, sessions_left=left)
            assert await seconds_until(lambda: all(map(is_live, standbys[number:]))) <= 0.3  # noqa: B023 - awaited here
            assert not any(map(is_live, standbys[:number]))


def is_live(listener):
    return listener.status.state is ListenerState.LIVE


async def test_partitions_are_taken_over_within_three_tenths_of_a_second(conn, dsn, mock_clock):
    def count_live(listener):
        return sum(each.state is ListenerState.LIVE for each in listener.status.partitions)

    (first,) = listeners_of(conn, f"{dsn}?application_name=active", 1, partitions=4)
    (second,) = listeners_of(conn, dsn, 1, partitions=4)
    async with replica([first]) as scopes, replica([second]):
        await seconds_until(lambda: count_live(first) == count_live(second) == 2)
        # Just after a step of the rebalancing, so that only the poll for the locks can be in time.
        await trio.sleep_until(8.05)
        await stop(scopes, dsn)
        assert await seconds_until(lambda: count_live(second) == 4) <= 0.3


async def test_each_active_listener_notices_a_rebuild_by_another_process(conn, dsn, mock_clock):
    async def clear(db):
        await db.execute("DELETE FROM seen")

    actives = listeners_of(conn, dsn, 3)
    async with replica(actives):
        await conn.append("people", new_events(2))
        await trio.sleep(2)
        await listeners_of(conn, dsn, 2)[1].rebuild(clear)
        await trio.sleep(1)
        assert [each.status.handled for each in actives] == [2, 4, 2]


async def test_a_standby_waits_in_reached_without_asking_the_server(conn, dsn, mock_clock):
    async def handle_slowly(event, db):
        await trio.sleep(0.01)

    store = PostgresCheckpoints(dsn, timeout=600)
    active, standby = (listen(conn, handle_slowly, checkpoints=store, standby=True) for _ in range(2))
    async with replica([active]), replica([standby]):
        await standby.reached(await conn.append("people", new_events(1)))
        written = await conn.append("people", new_events(1))
        await trio.testing.wait_all_tasks_blocked()
        before = conn.statistics().frames_sent
        with trio.fail_after(0.015):
            await standby.reached(written)
        assert conn.statistics().frames_sent == before
