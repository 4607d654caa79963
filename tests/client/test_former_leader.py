"""A former leader that has not noticed its end refuses versions that are right. Callers do not get that refusal."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.support.helpers import assert_nothing_left
from trio_extreme import (
    NO_STREAM,
    STREAM_EXISTS,
    Acl,
    Credentials,
    DefaultAcl,
    NewAppend,
    NewEvent,
    NotReady,
    Settings,
    StreamMetadata,
    WrongExpectedVersion,
    open_connection,
)
from trio_extreme.embedded import User, open_cluster

pytestmark = pytest.mark.usefixtures("autojump_clock")

both_protocols = pytest.mark.parametrize("version", ["23.10", "26.1"])


@asynccontextmanager
async def open_at_leader(version, **options):
    """Yield a cluster and a connection to its leader. The stream "s" has event 0."""
    async with open_cluster(port=None, version=version, users={"kate": User("secret")}) as cluster:
        nodes = [(node.host, node.http_port) for node in cluster.nodes]
        grpc = cluster.master.settings.grpc
        settings = Settings(nodes=nodes, grpc=grpc, username="admin", password="changeit", **options)
        async with open_connection(settings, connect=cluster.connect) as conn:
            await conn.append("s", NewEvent("Opened"))
            yield cluster, conn
            assert_nothing_left(conn)


@asynccontextmanager
async def open_at_former_leader(version, **options):
    """Like `open_at_leader`, but another node leads. Only that has event 1 of "s", its metadata, and "new"."""
    async with open_at_leader(version, **options) as (cluster, conn):
        former = cluster.master
        with former.faults.pause():
            cluster.isolate(former)
            leader = await cluster.wait_for_master()
            async with open_connection(leader.settings, connect=cluster.connect) as other:
                await other.append("s", NewEvent("Missed"))
                await other.append("new", NewEvent("Missed"))
                await other.set_metadata("s", StreamMetadata(max_count=100))
        assert conn.statistics().reconnects == 0
        yield cluster, conn


CHANGES = {
    "append": (lambda conn: conn.append("s", NewEvent("Next"), expected=1), "s", 2),
    "empty": (lambda conn: conn.append("s", [], expected=1), "s", 1),
    "exists": (lambda conn: conn.append("new", NewEvent("Next"), expected=STREAM_EXISTS), "new", 1),
    "empty-exists": (lambda conn: conn.append("new", [], expected=STREAM_EXISTS), "new", 0),
    "many": (lambda conn: conn.append_many([NewAppend("s", [NewEvent("Next")], n) for n in (1, 2)]), "s", 3),
    "metadata": (lambda conn: conn.set_metadata("s", StreamMetadata(), expected=0), "$$s", 1),
    "delete": (lambda conn: conn.delete_stream("s", expected=1), "$$s", 1),
}


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1", "23.10", "26.1"])
@pytest.mark.parametrize(("change", "stream", "last"), CHANGES.values(), ids=CHANGES)
async def test_a_change_with_the_right_version_reaches_the_leader(version, change, stream, last):
    async with open_at_former_leader(version) as (cluster, conn):
        await change(conn)
        assert cluster.master.store.last_number(stream) == last


async def test_an_atomic_append_with_a_right_check_reaches_the_leader():
    async with open_at_former_leader("26.1") as (cluster, conn):
        await conn.append_atomically([NewAppend("t", [NewEvent("Next")], NO_STREAM)], checks={"s": 1})
        assert cluster.master.store.last_number("t") == 0


@both_protocols
async def test_a_wrong_version_gets_the_refusal_of_the_leader(version):
    async with open_at_former_leader(version) as (_, conn):
        with pytest.raises(WrongExpectedVersion) as refused:
            await conn.append("s", NewEvent("Next"), expected=5)
        assert refused.value.actual == 1


@both_protocols
async def test_later_changes_keep_their_order(version):
    async with open_at_former_leader(version) as (_, conn):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: conn.append("s", NewEvent("First"), expected=1))
            await trio.sleep(0.1)
            await conn.append("s", NewEvent("Second"))
        assert [event.type async for event in conn.read_stream("s")][2:] == ["First", "Second"]


@both_protocols
async def test_a_cancelled_change_is_not_sent_again_and_holds_up_nothing(version):
    async with open_at_former_leader(version) as (_, conn):
        with trio.move_on_after(0.1):
            await conn.append("s", NewEvent("Cancelled"), expected=1)
        assert (await conn.append("s", NewEvent("Next"), expected=1)).last == 2


@both_protocols
async def test_the_wait_ends_with_the_operation_timeout(version):
    async with open_at_former_leader(version, operation_timeout=0.3) as (_, conn):
        with trio.fail_after(0.31), pytest.raises(NotReady, match="still leads"):
            await conn.append("s", NewEvent("Next"), expected=1)


@both_protocols
@pytest.mark.parametrize(("expected", "uses_log"), [(NO_STREAM, False), (0, False), (2, True)])
async def test_a_leader_refuses_promptly_and_an_ordinary_conflict_costs_nothing(version, expected, uses_log):
    async with open_at_leader(version) as (cluster, conn):
        await conn.append("s", NewEvent("Next"))
        log = cluster.master.store.log
        end, events = log.end, [event.id async for event in conn.read_all()]
        with trio.fail_after(0.1), pytest.raises(WrongExpectedVersion):
            await conn.append("s", NewEvent("Refused"), expected=expected)
        assert (log.end > end) is uses_log
        assert [event.id async for event in conn.read_all()] == events


@both_protocols
async def test_a_user_who_may_create_no_stream_gets_the_refusal_as_it_is(version):
    async with open_at_leader(version) as (_, conn):
        await conn.set_default_acl(DefaultAcl(user_streams=Acl(write=["$admins"])))
        await conn.set_metadata("s", StreamMetadata(acl=Acl(write=["kate"])))
        with trio.fail_after(0.1), pytest.raises(WrongExpectedVersion):
            await conn.append("s", NewEvent("Next"), expected=5, credentials=Credentials("kate", "secret"))
