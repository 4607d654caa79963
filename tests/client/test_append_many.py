"""`append_many` stores appends in their order, and says exactly what became of each after a failure."""

import pytest
import trio
import trio.testing

from tests.client.appending import ROUND_TRIP, interleaved, stored
from tests.support.helpers import assert_nothing_left
from tests.support.link import open_link
from trio_extreme import (
    AppendsFailed,
    Credentials,
    InvalidArgument,
    NewAppend,
    NewEvent,
    OperationTimedOut,
    ReadOnly,
    WrongExpectedVersion,
    open_connection,
)
from trio_extreme.embedded import User, open_cluster
from trio_extreme.messages import Command

pytestmark = [pytest.mark.versions("23.10", "26.1"), pytest.mark.node_options(users={"jane": User("x")})]

JANE = Credentials("jane", "x")


@pytest.fixture
async def conn(node):
    async with (
        open_link(node.connect, round_trip=ROUND_TRIP) as link,
        open_connection(node.settings, connect=link.connect) as opened,
    ):
        yield opened
        assert_nothing_left(opened)


@pytest.mark.slow
async def test_appends_are_stored_in_order_in_few_round_trips(conn):
    began = trio.current_time()
    results = await conn.append_many(iter(interleaved(700)))
    assert trio.current_time() - began < 6 * ROUND_TRIP
    assert [result.last for result in results] == [n // 7 for n in range(700)]
    assert await stored(conn) == list(range(700))


async def test_order_holds_for_a_user_whose_appends_the_server_would_reorder(conn):
    await conn.append_many(interleaved(40), credentials=JANE)
    assert await stored(conn) == list(range(40))


async def test_no_appends(conn):
    assert await conn.append_many([]) == []


@pytest.mark.parametrize("user", [None, JANE])
@pytest.mark.parametrize("index", [0, 5])
async def test_refusal_stops_it(conn, user, index):
    appends = interleaved(2000, streams=2000)
    appends[index] = appends[index]._replace(expected=3)
    with pytest.raises(AppendsFailed) as info:
        await conn.append_many(appends, credentials=user)
    failed = info.value
    assert isinstance(failed.error, WrongExpectedVersion)
    assert (failed.not_written[0], failed.not_written[-1], failed.in_doubt) == (index, 1999, [])
    assert await stored(conn) == list(failed.written)


@pytest.mark.parametrize("seconds", [0.22, 0.32, 0.42])
@pytest.mark.slow
async def test_lost_connection_stops_it(node, conn, nursery, seconds):
    async def cut():
        await trio.sleep(seconds)
        node.faults.kill_connections()

    await conn.keeps_order()
    nursery.start_soon(cut)
    with pytest.raises(AppendsFailed) as info:
        await conn.append_many(interleaved(2000))
    failed, found = info.value, await stored(conn)
    assert sorted([*failed.written, *failed.in_doubt, *failed.not_written]) == list(range(2000))
    assert found == list(range(len(found)))
    assert set(failed.written) <= set(found) <= {*failed.written, *failed.in_doubt}
    assert failed.in_doubt


async def test_it_waits_for_an_earlier_change_of_a_stream(conn):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(conn.append_many, [NewAppend(f"s-{n}", NewEvent(str(n))) for n in range(20)])
        for _ in range(5):
            nursery.start_soon(lambda: conn.append("s-10", [], credentials=JANE))
            await trio.sleep(0.7 * ROUND_TRIP)
    assert await stored(conn) == list(range(20))


async def test_a_later_change_waits_for_the_appends_that_are_under_way(node, conn):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(conn.append_many, [NewAppend("s-0", NewEvent(str(n))) for n in range(20)])
        # Over TCP, the batch follows the first append and the question about the order.
        await trio.sleep((1 if node.settings.grpc else 2) * ROUND_TRIP + 0.001)
        began = trio.current_time()
        await conn.append("s-0", NewEvent("20"), credentials=JANE)
        assert trio.current_time() - began > 1.9 * ROUND_TRIP
    assert await stored(conn) == list(range(21))


@pytest.mark.parametrize("stream", ["s-1", "$$s-1"])
async def test_a_batch_does_not_overtake_a_change_that_waits_for_its_turn(node, conn, stream):
    node.faults.answer_late(2, Command.WRITE_EVENTS)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: conn.append("s-1", NewEvent("slow"), credentials=JANE))
        await trio.sleep(ROUND_TRIP)
        nursery.start_soon(conn.append, "s-1", NewEvent("waiting"))
        await trio.sleep(ROUND_TRIP)
        await conn.append_many([NewAppend("s-0", NewEvent("alone")), NewAppend(stream, NewEvent.json("$metadata", {}))])
    found = [event.type async for event in conn.read_all() if event.stream.endswith("s-1")]
    assert found == ["slow", "waiting", "$metadata"]


async def test_batches_that_have_not_left_stay_unsent_after_a_refusal(node):
    appends = [NewAppend(f"s-{n}", NewEvent(str(n), bytes(250_000))) for n in range(13)]
    appends[1] = appends[1]._replace(expected=3)
    async with (
        open_link(node.connect, rate=1_000_000) as link,
        open_connection(node.settings, connect=link.connect) as conn,
    ):
        with pytest.raises(AppendsFailed) as info:
            await conn.append_many(appends)
        assert (info.value.not_written[0], info.value.not_written[-1], info.value.in_doubt) == (1, 12, [])
        assert await conn.last_number("s-12") is None
        assert_nothing_left(conn)


async def test_large_appends_keep_their_place(conn):
    sizes = [0, 0, 600_000, 600_000, 0, 1_040_000, 1_040_000, 0, 0]
    await conn.append_many([NewAppend(f"s-{n % 2}", NewEvent(str(n), bytes(size))) for n, size in enumerate(sizes)])
    assert await stored(conn) == list(range(9))


async def test_appends_without_an_answer_are_in_doubt_after_the_timeout(node, conn, nursery):
    async def delay():
        await trio.sleep(1.2 * ROUND_TRIP)
        node.faults.drop_reply(Command.WRITE_EVENTS)

    nursery.start_soon(delay)
    with pytest.raises(AppendsFailed) as info:
        await conn.append_many(interleaved(10))
    assert info.value.in_doubt
    assert sorted([*info.value.written, *info.value.in_doubt]) == await stored(conn) == list(range(10))


async def test_it_finds_the_leader(version, autojump_clock):
    async with open_cluster(port=None, version=version) as cluster:
        await cluster.wait_for_master()
        async with open_connection(cluster.replicas[0].settings, connect=cluster.connect) as conn:
            await conn.append_many(interleaved(50))
            assert await stored(conn) == list(range(50))


@pytest.mark.slow
async def test_cancelling_leaves_nothing(conn):
    with trio.move_on_after(2.7 * ROUND_TRIP) as scope:
        await conn.append_many(interleaved(2000))
    assert scope.cancelled_caught
    await trio.sleep(1)
    found = await stored(conn)
    assert found == list(range(len(found)))


@pytest.mark.parametrize("wrong", [("s", NewEvent("E")), NewAppend("", NewEvent("E")), NewAppend("s", "E")])
async def test_wrong_argument_is_refused_before_anything_is_sent(conn, wrong):
    with pytest.raises(InvalidArgument):
        await conn.append_many([*interleaved(3), wrong])
    assert await stored(conn) == []


async def test_read_only_connection_refuses_it(node):
    async with open_connection(node.settings.replace(read_only=True), connect=node.connect) as conn:
        with pytest.raises(ReadOnly):
            await conn.append_many(interleaved(3))


OLD = pytest.mark.parametrize("version", ["3.9.4", "4.1.1", "5.0"])


@OLD
async def test_an_old_node_reorders_the_streams_of_an_administrator_but_not_their_events(node):
    async with open_connection(node.settings, connect=node.connect) as conn:
        await conn.append("other", NewEvent("First"))
        # The node then finds all appends waiting.
        pause = node.faults.pause()
        async with trio.open_nursery() as nursery:
            for append in interleaved(70):
                nursery.start_soon(conn.append, append.stream, append.events)
                await trio.testing.wait_all_tasks_blocked()
            pause.end()
        found = await stored(conn)
    assert found != sorted(found)
    assert sorted(found, key=lambda number: number % 7) == sorted(range(70), key=lambda number: number % 7)


@OLD
async def test_an_old_server_gets_one_stream_at_a_time(conn):
    assert not await conn.keeps_order()
    await conn.append_many(interleaved(70))
    assert await stored(conn) == list(range(70))


@OLD
@pytest.mark.parametrize("streams", [7, 300])
async def test_without_keep_order_an_old_server_needs_few_round_trips_and_keeps_each_stream_in_order(conn, streams):
    began = trio.current_time()
    appends = [NewAppend(f"s-{n % streams}", NewEvent(str(n))) for n in range(300)]
    results = await conn.append_many(appends, keep_order=False)
    assert trio.current_time() - began < 6 * ROUND_TRIP
    assert [result.last for result in results] == [n // streams for n in range(300)]
    assert sorted(await stored(conn), key=lambda n: n % streams) == sorted(range(300), key=lambda n: n % streams)


@OLD
async def test_without_keep_order_a_failure_says_which_later_appends_were_written(conn):
    appends = interleaved(50, streams=50)
    appends[5] = appends[5]._replace(expected=3)
    with pytest.raises(AppendsFailed) as info:
        await conn.append_many(appends, keep_order=False)
    assert info.value.not_written == [5]
    assert sorted(await stored(conn)) == list(info.value.written)


@pytest.mark.parametrize("version", ["5.0.11", "23.10", "26.1"])
async def test_without_keep_order_a_stream_stays_in_order_for_a_user_who_is_no_administrator(conn):
    await conn.append_many([NewAppend("s-1", NewEvent(str(n))) for n in range(40)], credentials=JANE, keep_order=False)
    assert await stored(conn) == list(range(40))


@OLD
async def test_an_old_server_gets_the_appends_to_one_stream_in_few_round_trips(conn):
    began = trio.current_time()
    await conn.append_many([NewAppend(f"s-{n // 100}", NewEvent(str(n))) for n in range(300)])
    assert trio.current_time() - began < 8 * ROUND_TRIP
    assert await stored(conn) == list(range(300))


@OLD
async def test_an_old_server_keeps_the_order_of_a_stream_and_its_metadata(node):
    streams = ["s-0", "$$s-0"] * 20
    async with open_connection(node.settings, connect=node.connect) as conn:
        await conn.append("other", NewEvent("First"))
        pause = node.faults.pause()
        async with trio.open_nursery() as nursery:
            for stream in streams:
                nursery.start_soon(conn.append, stream, NewEvent.json("$metadata", {}))
                await trio.testing.wait_all_tasks_blocked()
            pause.end()
        assert [event.stream async for event in conn.read_all() if event.stream in streams] == streams


@pytest.mark.parametrize("version", ["23.10"])
async def test_both_questions_about_the_order_fail_with_one_error(node, conn):
    node.faults.pause()
    with pytest.raises(OperationTimedOut):
        await conn.keeps_order()
