"""The changes of one stream keep the order of their calls, although servers reorder requests."""

from functools import partial

import pytest
import trio

from tests.support.helpers import assert_nothing_left
from tests.support.link import open_link
from trio_extreme import (
    ANY,
    Acl,
    Credentials,
    DefaultAcl,
    NewEvent,
    OperationTimedOut,
    OutcomeUnknown,
    StreamMetadata,
    open_connection,
)
from trio_extreme.embedded import User, open_node

JANE, BOSS = Credentials("jane", "x"), Credentials("boss", "x")
ROUND_TRIP = 0.1


@pytest.fixture(params=["23.10", "26.1"])
async def node(request, autojump_clock):
    users = {"jane": User("x"), "boss": User("x", groups=("$admins",))}
    async with open_node(port=None, version=request.param, users=users) as opened:
        yield opened


@pytest.fixture
async def conn(node):
    async with (
        open_link(node.connect, round_trip=ROUND_TRIP) as link,
        open_connection(node.settings, connect=link.connect) as opened,
    ):
        yield opened
        assert_nothing_left(opened)


async def start_in_order(*calls):
    """Start the calls one after another, so quickly that they leave together. Return the round trips until the end."""
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(call)
            await trio.lowlevel.checkpoint()
            await trio.lowlevel.checkpoint()
    return round((trio.current_time() - began) / ROUND_TRIP)


def chain(conn, count, **options):
    return [partial(conn.append, "s", NewEvent(str(number)), expected=number - 1, **options) for number in range(count)]


@pytest.mark.parametrize("user", [None, BOSS, JANE])
async def test_appends_with_numbers_are_not_refused_for_overtaking(node, conn, user):
    round_trips = await start_in_order(*chain(conn, 30, credentials=user))
    assert await conn.last_number("s") == 29
    is_kept = user is not JANE or node.settings.grpc
    assert await conn.keeps_order(credentials=user) == is_kept
    assert round_trips <= 4 if is_kept else round_trips == 30


async def test_the_right_to_read_system_streams_does_not_make_an_admin(node, conn):
    await conn.set_default_acl(DefaultAcl(system_streams=Acl(read=["$all"])))
    await start_in_order(*chain(conn, 30, credentials=JANE))
    assert await conn.keeps_order(credentials=JANE) == node.settings.grpc
    assert await conn.keeps_order()


async def test_appends_without_numbers_do_not_wait_for_each_other(conn):
    assert await start_in_order(*[partial(conn.append, "s", NewEvent("E"), credentials=JANE)] * 30) == 1


async def test_an_append_waits_for_one_that_differs_in_require_master(conn):
    """Over gRPC they are in different calls, and a follower passes only one of them on."""
    calls = [partial(conn.append, "s", NewEvent(str(n)), require_master=bool(n % 2)) for n in range(6)]
    assert await start_in_order(*calls) == 6
    assert [event.type async for event in conn.read_stream("s")] == list("012345")


async def test_the_next_session_asks_again_whether_the_order_of_a_user_is_kept(autojump_clock):
    async with (
        open_node(port=None, version="23.10", users={"boss": User("x", groups=("$admins",))}) as node,
        open_node(port=None, version="23.10", users={"boss": User("x")}) as successor,
    ):
        serving = node

        async def connect(host, port):
            return await serving.connect(host, port)

        async with open_connection(node.settings, connect=connect) as conn:
            assert await conn.keeps_order(credentials=BOSS)
            serving = successor
            node.faults.kill()
            await conn.ping()
            await start_in_order(*chain(conn, 30, credentials=BOSS))
            assert await conn.last_number("s") == 29
            assert_nothing_left(conn)


async def test_other_streams_do_not_wait(conn):
    calls = [partial(conn.delete_stream, f"s-{number}", expected=ANY, hard=True) for number in range(10)]
    assert await start_in_order(*calls) == 1


@pytest.mark.parametrize("user", [None, JANE])
async def test_deletes_and_metadata_keep_their_place_among_appends(conn, user):
    for number in range(10):
        stream = f"s-{number}"
        await start_in_order(
            partial(conn.append, stream, NewEvent("deleted"), credentials=user),
            partial(conn.delete_stream, stream, expected=0, credentials=user),
            partial(conn.append, stream, NewEvent("hidden"), credentials=user),
            partial(conn.append, stream, NewEvent("kept"), credentials=BOSS),
            partial(conn.set_metadata, stream, StreamMetadata(max_count=1), credentials=user),
        )
        assert [event.type async for event in conn.read_stream(stream)] == ["kept"]


async def test_appends_that_wait_for_room_keep_their_order(node):
    async with open_connection(node.settings.replace(max_in_flight=4), connect=node.connect) as conn:
        await start_in_order(*chain(conn, 50))
        assert await conn.last_number("s") == 49


async def test_change_that_only_waited_for_another_was_not_made(node):
    settings = node.settings.replace(operation_timeout=2)

    async def fails(error, text, call):
        with pytest.raises(error, match=text):
            await call()

    async with open_connection(settings, connect=node.connect) as conn:
        node.faults.delay(2.5)
        await start_in_order(
            partial(fails, OutcomeUnknown, "may or may not", partial(conn.append, "s", NewEvent("E"))),
            partial(fails, OperationTimedOut, "earlier changes", partial(conn.delete_stream, "s", expected=ANY)),
        )
        node.faults.clear()
        await trio.sleep(5)
        assert await conn.last_number("s") == 0
