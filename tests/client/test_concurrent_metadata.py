"""Calls that change the metadata of one stream together share a read, and still keep what protects the stream."""

from functools import partial

import pytest
import trio

from tests.support.helpers import new_events
from trio_extreme import (
    ANY,
    AccessDenied,
    Acl,
    Credentials,
    DefaultAcl,
    StreamDeleted,
    StreamMetadata,
    WrongExpectedVersion,
    open_connection,
)

pytestmark = pytest.mark.versions("4.1.1", "26.1")

ROUND_TRIP = 0.02
HR = Acl(read="hr")


async def together(*calls):
    """Begin the calls in their order, within one round trip. Return their results, or the classes of their errors."""
    results = [None] * len(calls)

    async def run(index):
        try:
            results[index] = await calls[index]()
        except (AccessDenied, StreamDeleted, WrongExpectedVersion) as error:
            results[index] = type(error)

    async with trio.open_nursery() as nursery:
        for index in range(len(calls)):
            nursery.start_soon(run, index)
            await trio.sleep(ROUND_TRIP / 10 / len(calls))
    return results


def limits(conn, count, **options):
    return [partial(conn.set_metadata, "s", StreamMetadata(max_count=each + 1), **options) for each in range(count)]


async def later(seconds, call):
    await trio.sleep(seconds)
    return await call()


async def check_calls_in_time(node, count, **settings):
    async with open_connection(node.settings.replace(**settings), connect=node.connect) as conn:
        await conn.update_metadata("s", acl=HR, truncate_before=2)
        node.faults.delay(ROUND_TRIP)
        results = await together(*limits(conn, count))
        assert [each.last for each in results] == list(range(1, count + 1))
        assert await conn.get_metadata("s") == StreamMetadata(max_count=count, acl=HR, truncate_before=2)


async def test_a_thousand_calls_end_in_time(node):
    await check_calls_in_time(node, 1000)


async def test_each_call_takes_one_round_trip(node):
    await check_calls_in_time(node, 20, operation_timeout=28 * ROUND_TRIP)


async def test_updates_and_default_acls_share_a_read_too(node, conn):
    await conn.update_metadata("$settings", max_count=100)
    node.faults.delay(ROUND_TRIP)
    began = trio.current_time()
    acls = [DefaultAcl(system_streams=Acl(read=f"group-{each}")) for each in range(10)]
    updates = [partial(conn.update_metadata, "$settings", custom={str(each): each}) for each in range(10)]
    await together(*[partial(conn.set_default_acl, acl) for acl in acls], *updates)
    assert trio.current_time() - began < 26 * ROUND_TRIP
    assert await conn.get_default_acl() == acls[-1]
    stored = await conn.get_metadata("$settings")
    assert stored == StreamMetadata(max_count=100, custom={str(each): each for each in range(10)})


async def test_an_acl_that_another_client_sets_meanwhile_stays(node, conn):
    closed = StreamMetadata(
        acl=Acl(read="hr", write=(), delete=(), read_metadata=(), write_metadata=()), truncate_before=1
    )
    async with open_connection(node.settings, connect=node.connect) as other:
        await other.append("warm-up", new_events(1))
        node.faults.delay(ROUND_TRIP)
        await together(*limits(conn, 20), partial(later, 10.5 * ROUND_TRIP, partial(other.set_metadata, "s", closed)))
    assert await conn.get_metadata("s") == closed.replace(max_count=20)


async def test_a_call_that_begins_after_a_hard_delete_notices_it(node, conn):
    async with open_connection(node.settings, connect=node.connect) as other:

        async def delete_and_set():
            await other.delete_stream("s", expected=ANY, hard=True)
            return await conn.set_metadata("s", StreamMetadata(max_count=99))

        node.faults.delay(ROUND_TRIP)
        results = await together(*limits(conn, 20), partial(later, 5 * ROUND_TRIP, delete_and_set))
    assert results[-1] is StreamDeleted


async def test_a_call_that_begins_after_the_shared_read_makes_its_own(node, conn):
    """Unlike the node, servers can accept the metadata of a hard-deleted stream, so only a read notices that."""

    async def set_and_tell_time():
        await conn.set_metadata("s", StreamMetadata(max_count=1))
        return trio.current_time()

    node.faults.delay(ROUND_TRIP)
    *_, first, second, late = await together(
        *[set_and_tell_time] * 20, partial(later, 5 * ROUND_TRIP, set_and_tell_time)
    )
    assert [second - first, late - second] == pytest.approx([ROUND_TRIP, 2 * ROUND_TRIP], rel=0.2)


async def test_a_soft_delete_between_the_calls_keeps_its_events_hidden(node, conn):
    await conn.append("s", new_events(3))
    node.faults.delay(ROUND_TRIP)
    await together(*limits(conn, 3), partial(conn.delete_stream, "s", expected=ANY), *limits(conn, 3))
    assert await conn.get_metadata("s") == StreamMetadata(max_count=3, truncate_before=3)


async def test_a_call_is_not_refused_because_of_a_version_that_the_server_has_replaced(node, conn):
    await conn.append("s", new_events(3))
    await conn.delete_stream("s", expected=ANY)
    node.faults.delay(ROUND_TRIP)
    # The first write recreates the stream, for which the server writes version 2.
    *_, result = await together(
        partial(conn.append, "s", [], expected=7), *limits(conn, 1), *limits(conn, 1, expected=2)
    )
    assert result.last == 3


async def test_another_user_needs_the_permission_to_read(node, conn):
    await conn.update_metadata("s", acl=Acl(read_metadata="hr"))
    node.faults.delay(ROUND_TRIP)
    results = await together(*limits(conn, 3), *limits(conn, 1, credentials=Credentials("ops", "changeit")))
    assert results[-1] is AccessDenied


async def test_cancelled_calls_and_a_lost_connection_stop_no_other_call(node, conn):
    async def give_up(seconds):
        with trio.move_on_after(seconds):
            await conn.set_metadata("s", StreamMetadata(max_count=999))

    async def cut():
        await trio.sleep(9.5 * ROUND_TRIP)
        node.faults.kill_connections()

    await conn.update_metadata("s", acl=HR)
    node.faults.delay(ROUND_TRIP)
    impatient = [partial(give_up, each * ROUND_TRIP) for each in range(2, 8)]
    await together(*limits(conn, 3), *impatient, *limits(conn, 10), cut)
    assert await conn.get_metadata("s") == StreamMetadata(max_count=10, acl=HR)
