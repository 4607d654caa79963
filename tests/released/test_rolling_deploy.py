"""Replicas of the previous release and of today's package share a database, and apply each event exactly once.

Neither release may end a session of a healthy replica. 0.15 cannot read today's checkpoints, so the deploys follow the
steps of the changelog, and only replicas of today's package handle events side by side.
"""

from itertools import cycle

import psycopg
import pytest
import trio

from tests.proxies.conftest import certificate
from tests.released.deployment import NEW, OLD, PATIENCE
from tests.released.replica import LISTENERS
from tests.support.postgres import dsn, pgbouncer
from tests.support.rolling_deploys import (
    PARTITIONED,
    STREAMS,
    each_route,
    keep_writing,
    old_package,
    postgres,
    replica_dsn,
    service,
    url,
    write_until_applied,
)
from tests.support.systems import needs_signals
from trio_extreme.checkpoints.sql.postgres.locks import lock_key

__all__ = ["certificate", "dsn", "old_package", "pgbouncer", "postgres", "replica_dsn", "service", "url"]

pytestmark = [pytest.mark.long, pytest.mark.postgres]

PLAIN = [name for name in LISTENERS if name not in PARTITIONED]
RACED = "orders-raced"
# The default of a store. With less, a replica on a busy machine would really count as frozen.
TIMEOUT = 10
PLACES = dict(zip(LISTENERS, cycle(["copy", "pipeline", "transaction"])))
# Advisory locks make races rare. With these objects before `pg_catalog`, a replica gets every lock and sees no other.
# The lock of `setup` stays real, because its holder releases it as an exclusive lock.
WITHOUT_LOCKS = f"""
    CREATE FUNCTION pg_try_advisory_lock(bigint) RETURNS boolean RETURN CASE WHEN $1 = {lock_key("setup")}
        THEN pg_catalog.pg_try_advisory_lock($1) ELSE pg_try_advisory_lock_shared($1) END;
    CREATE VIEW pg_locks AS SELECT * FROM pg_catalog.pg_locks WHERE pid = pg_backend_pid()
"""  # noqa: S608 - a number
BLOCKED = """
    SELECT waiter.pid FROM pg_stat_activity waiter
    JOIN pg_stat_activity holder ON holder.pid = ANY (pg_blocking_pids(waiter.pid))
    WHERE waiter.application_name = %s AND holder.application_name = %s
"""


async def leave_dead_letters(service, replica):
    """Return a stream whose events fail in a replica, and so wait for its successor."""
    stream = f"orders-of-{replica.name}"
    await service.write(stream, fails_in=replica.name)
    await service.write(stream)
    await service.until(service.has_dead_letters, replica.schema, 2)
    return stream


async def expect_takeover(service, replica, stream):
    await service.until(service.has_applied, replica, service.listeners)
    await service.until(service.has_dead_letters, replica.schema, 0)
    assert service.who_applied(replica.schema, stream, 0) == [replica.name]


@pytest.mark.parametrize("protocol", ["grpc"])
@pytest.mark.parametrize("has_partitions", [False, True], ids=["standby", "partitions"])
@each_route
async def test_deploys_and_rollbacks_during_writes(service, has_partitions):
    service.listeners = list(LISTENERS) if has_partitions else PLAIN
    done = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_writing, service, done)
        old = await service.start(OLD, version="1")
        await service.until(service.has_applied, old, service.listeners)
        old_standby = await service.start(OLD, version="1")
        await service.stop(old_standby)
        stream = await leave_dead_letters(service, old)
        if has_partitions:
            await service.stop(old)
        new = await service.start(NEW, version="1")
        if not has_partitions:
            # The releases respect each other's locks.
            await trio.sleep(3)
            assert not any(service.has_applied(new, [name]) for name in PLAIN)
            await service.stop(old)
        await expect_takeover(service, new, stream)

        stream = await leave_dead_letters(service, new)
        await service.kill(new)
        service.remove_records(new.schema)
        old = await service.start(OLD, version="1")
        await expect_takeover(service, old, stream)

        # A new version has checkpoints of its own, so its deploy and its rollback need no step.
        new = await service.start(NEW, version="2")
        await service.until(service.has_applied, new, service.listeners)
        await service.stop(old)
        await service.write("orders-missed", 5)
        old = await service.start(OLD, version="1")
        await service.until(service.has_applied, old, service.listeners)
        done.set()

    for replica in new, old:
        await service.until(service.is_complete, replica.schema)
        await service.stop(replica)
        assert service.is_complete(replica.schema)
        assert service.has_dead_letters(replica.schema, 0)


@pytest.mark.parametrize("protocol", ["tcp"])
@pytest.mark.parametrize("route", ["direct"])
async def test_an_old_replica_that_sees_a_new_checkpoint_exits_and_harms_no_data(service):
    old = await service.start(OLD)
    await write_until_applied(service, old, LISTENERS)
    new = await service.start(NEW)
    service.running.remove(old)
    await write_until_applied(service, new, LISTENERS)
    with trio.fail_after(PATIENCE):
        assert await old.process.wait() == 1
    await old.process.stdin.aclose()
    await service.stop(new)
    assert service.is_complete("public")


async def stall(service, active, standby, gate, places):
    """Wait until each replica has an open transaction in every listener that it runs."""
    for stream in STREAMS:
        await service.write(stream, stall=gate, places=places)
    for replica, names in (active, LISTENERS), (standby, PARTITIONED):
        await service.until(replica.has_printed, *(f"{name} is at {gate}" for name in names))


@needs_signals
@pytest.mark.parametrize("protocol", ["tcp"])
@each_route
async def test_a_slow_replica_keeps_its_sessions_and_a_frozen_one_is_replaced(service):
    active = await service.start(NEW, store_timeout=TIMEOUT)
    await write_until_applied(service, active, LISTENERS)
    standby = await service.start(NEW, store_timeout=TIMEOUT)
    await write_until_applied(service, standby, PARTITIONED)

    # Without partitions, a standby of any release takes a silent COPY or pipeline for a frozen replica.
    places = {name: PLACES[name] if name in PARTITIONED else "transaction" for name in LISTENERS}
    await stall(service, active, standby, "slow", places)
    # Other processes measure this time. They need two timeouts to notice a stall and end its session.
    await trio.sleep(2.5 * TIMEOUT)
    for replica in active, standby:
        await replica.open_gate("slow")
    await service.until(service.is_complete, "public")
    assert service.ended_sessions() == {}
    assert [name for name in LISTENERS if service.has_applied(standby, [name])] == PARTITIONED

    await stall(service, active, standby, "frozen", PLACES)
    with service.frozen(active):
        await standby.open_gate("frozen")
        await service.until(service.is_complete, "public")
    assert {"administrator command", "idle-in-transaction timeout"} <= set(service.ended_sessions().values())

    # The handlers that wake up must commit nothing, and their replica must be able to take over again.
    await active.open_gate("frozen")
    await service.stop(standby)
    for stream in STREAMS:
        await service.write(stream)
    await service.until(service.is_complete, "public")
    await service.stop(active)
    assert service.is_complete("public")
    assert service.has_dead_letters("public", 0)


class Races:
    """Each race is for one event, in all listeners at once. A lock on the read model keeps transactions open."""

    def __init__(self, service, locker):
        self._service = service
        self._locker = locker
        self._count = 0

    async def overlap(self, first, second, *, kill=False):
        """`second` waits for the checkpoint that `first` has moved, and wins only if `first` never commits."""
        gate, number = await self._line_up()
        with self._locker.transaction():
            self._locker.execute("LOCK applied")
            await first.open_gate(gate)
            await self._service.until(self._all_wait, (first.name, "locker"))
            await second.open_gate(gate)
            await self._service.until(self._all_wait, (second.name, first.name))
            if kill:
                await self._service.kill(first)
        await self._expect(number, second if kill else first)

    async def park(self, first, second):
        """`first` makes a dead letter of the event that `second` is handling. `second` loses, and then retries it."""
        gate, number = await self._line_up(fails_in=first.name)
        await first.open_gate(gate)
        await self._service.until(self._service.has_dead_letters, "public", 1)
        await second.open_gate(gate)
        await self._expect(number, second)

    async def retry(self, one, other):
        """Both retry the same dead letter, which does not change the checkpoint."""
        self._locker.execute("ALTER TABLE applied ADD CONSTRAINT broken CHECK (half = 1) NOT VALID")
        await self._service.write(RACED)
        await self._service.until(self._service.has_dead_letters, "public", 1)
        with self._locker.transaction():
            self._locker.execute("ALTER TABLE applied DROP CONSTRAINT broken")
            await self._service.until(self._all_wait, (one.name, other.name), (other.name, one.name))
        await self._service.until(self._service.is_complete, "public")

    async def _line_up(self, **data):
        """Write an event, and wait until both replicas have called every handler with it."""
        self._count += 1
        gate = f"gate {self._count}"
        number = await self._service.write(RACED, gate=gate, **data)
        for replica in self._service.running:
            await self._service.until(replica.has_printed, *(f"{name} is at {gate}" for name in LISTENERS))
        return gate, number

    def _all_wait(self, *waiters_and_holders):
        return sum(len(self._service.column(BLOCKED, *pair)) for pair in waiters_and_holders) == len(LISTENERS)

    async def _expect(self, number, winner):
        await self._service.until(self._service.is_complete, "public")
        await self._service.until(self._service.has_dead_letters, "public", 0)
        assert self._service.who_applied("public", RACED, number) == [winner.name]


@pytest.mark.parametrize("protocol", ["tcp"])
@pytest.mark.parametrize("route", ["direct"])
async def test_each_replica_wins_and_loses_races_for_a_checkpoint(service, dsn, monkeypatch):
    service.db.execute(WITHOUT_LOCKS)
    monkeypatch.setenv("PGOPTIONS", "-c search_path=public,pg_catalog")
    one, other = [await service.start(NEW, stream=RACED) for _ in range(2)]
    with psycopg.connect(dsn, autocommit=True, application_name="locker") as locker:
        races = Races(service, locker)
        # Without partitions, the first race inserts the checkpoint. The others update it.
        await races.overlap(one, other)
        await races.overlap(other, one)
        await races.overlap(one, other, kill=True)
        one = await service.start(NEW, stream=RACED)
        # These come last: a replica that has not noticed the other's retry would queue an event before its gate.
        await races.park(one, other)
        await races.retry(one, other)
        # A batch of this size has a long queue of deferred statements.
        await service.write(RACED, 12)
        await service.until(service.is_complete, "public")
    await service.stop(one)
    await service.stop(other)
    assert service.is_complete("public")
