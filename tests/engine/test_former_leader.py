"""A former leader that has not noticed its end refuses versions that are right. Callers do not get that refusal."""

from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from tests.support.helpers import assert_nothing_left
from tests.support.rights import store_default_acl
from tests.support.service_user import ADMIN, SERVICE, keeping_order, open_service_cluster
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
from trio_extreme.embedded import User
from trio_extreme.engine.stale_refusals import refusal_stands

pytestmark = pytest.mark.usefixtures("autojump_clock")

both_protocols = pytest.mark.parametrize("version", ["23.10", "26.1"])


@asynccontextmanager
async def open_at_leader(version, *, is_ordered=False, **options):
    """Yield a cluster and a connection to its leader. The stream "s" has event 0."""
    async with open_service_cluster(port=None, version=version, users={"kate": User("secret")}) as cluster:
        nodes = [(node.host, node.http_port) for node in cluster.nodes]
        grpc = cluster.master.settings.grpc
        settings = Settings(nodes=nodes, grpc=grpc, username=SERVICE.login, password="changeit", **options)
        async with open_connection(
            keeping_order(settings) if is_ordered else settings, connect=cluster.connect
        ) as conn:
            await conn.append("s", NewEvent("Opened"))
            yield cluster, conn
            assert_nothing_left(conn)


async def depose(cluster):
    """Let another node lead, and return the previous leader. It lacks the last event of "s", its metadata and "new"."""
    former = cluster.master
    with former.faults.pause():
        cluster.isolate(former)
        leader = await cluster.wait_for_master()
        async with open_connection(leader.settings, connect=cluster.connect) as other:
            await other.append("s", NewEvent("Missed"))
            await other.append("new", NewEvent("Missed"))
            await other.set_metadata("s", StreamMetadata(max_count=100), credentials=ADMIN)
    return former


@asynccontextmanager
async def open_at_former_leader(version, **options):
    """Like `open_at_leader`, but another node leads. Only that has event 1 of "s"."""
    async with open_at_leader(version, **options) as (cluster, conn):
        await depose(cluster)
        assert conn.statistics().reconnects == 0
        yield cluster, conn


CHANGES = {
    "append": (lambda conn: conn.append("s", NewEvent("Next"), expected=1), "s", 2),
    "empty": (lambda conn: conn.append("s", [], expected=1), "s", 1),
    "exists": (lambda conn: conn.append("new", NewEvent("Next"), expected=STREAM_EXISTS), "new", 1),
    "empty-exists": (lambda conn: conn.append("new", [], expected=STREAM_EXISTS), "new", 0),
    "many": (lambda conn: conn.append_many([NewAppend("s", [NewEvent("Next")], n) for n in (1, 2)]), "s", 3),
    "metadata": (lambda conn: conn.set_metadata("s", StreamMetadata(), expected=0, credentials=ADMIN), "$$s", 1),
    "delete": (lambda conn: conn.delete_stream("s", expected=1, credentials=ADMIN), "$$s", 1),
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
async def test_later_appends_wait_for_the_confirmation_even_if_several_may_be_under_way(version):
    async def conflict():
        with pytest.raises(WrongExpectedVersion):
            await conn.append("s", NewEvent("Conflict"), expected=NO_STREAM)

    async with open_at_leader(version, is_ordered=True) as (cluster, conn):
        # This shows the client that the node keeps the order of appends that are under way together.
        await conn.append_many([NewAppend("s", [NewEvent("Filler")], number) for number in range(3)])
        await trio.sleep(1)
        former = await depose(cluster)
        async with trio.open_nursery() as nursery:
            # In a cluster, the first change goes alone. Its prompt answer lets several follow.
            nursery.start_soon(conflict)
            former.faults.answer_late(0.05)
            await trio.sleep(0.01)
            nursery.start_soon(lambda: conn.append("s", NewEvent("First"), expected=4))
            await trio.sleep(0.1)
            end = former.store.log.end
            nursery.start_soon(conn.append, "s", NewEvent("Second"))
            await trio.sleep(0.1)
            assert former.store.log.end == end
        assert [event.type async for event in conn.read_stream("s")][4:] == ["Missed", "First", "Second"]


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1", "23.10"])
async def test_the_commit_of_a_transaction_is_not_rejected_for_a_right_version(version):
    async with open_at_leader(version) as (cluster, conn):
        async with conn.transaction("s", expected=1) as transaction:
            await transaction.write(NewEvent("Next"))
            await depose(cluster)
        assert [event.type async for event in conn.read_stream("s")] == ["Opened", "Missed", "Next"]


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1", "23.10"])
async def test_a_leader_confirms_its_rejection_of_a_commit(version):
    async def commit():
        nonlocal sent
        async with conn.transaction("s", expected=5) as transaction:
            await transaction.write(NewEvent("Next"))
            sent = conn.statistics().frames_sent

    sent = 0
    async with open_at_leader(version) as (_, conn):
        with trio.fail_after(0.1), pytest.raises(WrongExpectedVersion):
            await commit()
        # The commit, and the empty append.
        assert conn.statistics().frames_sent == sent + 2


@both_protocols
async def test_a_single_address_doubts_a_rejection_after_a_reconnect(version):
    async with open_service_cluster(port=None, version=version) as cluster:
        settings = cluster.master.settings.replace(operation_timeout=0.3)
        async with open_connection(settings, connect=cluster.connect) as conn:
            await conn.append("s", NewEvent("Opened"))
            cluster.master.faults.kill_connections()
            await trio.sleep(5)
            await conn.read_event("s", 0)
            await depose(cluster)
            with pytest.raises(NotReady, match="still leads"):
                await conn.append("s", NewEvent("Next"), expected=1)


@pytest.mark.parametrize(("session", "stands"), [(1, True), (2, False)])
async def test_only_the_session_that_rejected_a_change_can_confirm_that(session, stands):
    operation = SimpleNamespace(changed_stream="s", require_master=None)
    request = SimpleNamespace(operation=operation, session=1, deadline=10, credentials=None)
    current = SimpleNamespace(session=SimpleNamespace(number=session, ask=AsyncMock()), rng=Random(0))
    assert await refusal_stands(request, current, 1) is stands


async def test_an_atomic_append_with_one_ordinary_conflict_costs_nothing():
    async with open_at_leader("26.1") as (cluster, conn):
        end = cluster.master.store.log.end
        with pytest.raises(WrongExpectedVersion):
            await conn.append_atomically([NewAppend("s", [NewEvent("Refused")], NO_STREAM)], checks={"t": 5})
        assert cluster.master.store.log.end == end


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
        await store_default_acl(conn, DefaultAcl(user_streams=Acl(write=["$admins"])), credentials=ADMIN)
        await conn.set_metadata("s", StreamMetadata(acl=Acl(write=["kate"])), credentials=ADMIN)
        # In the first moment of a session, a denial may come from a node that is starting.
        await trio.sleep(0.25)
        with trio.fail_after(0.1), pytest.raises(WrongExpectedVersion):
            await conn.append("s", NewEvent("Next"), expected=5, credentials=Credentials("kate", "secret"))
