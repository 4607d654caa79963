"""A join that is answered late, or never, leaves no consumer behind in its group."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.support.draining import drain_numbers
from tests.support.helpers import new_events
from trio_extreme import START, OperationTimedOut, PersistentSettings, TooManyConsumers, open_admin, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.grpc import consuming
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

JOIN = Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION
both = pytest.mark.parametrize("protocol", ["grpc", "tcp"])


def connect(node, protocol="grpc", **settings):
    over = {"grpc": True, "port": node.http_port} if protocol == "grpc" else {}
    return open_connection(node.settings.replace(**over, **settings), connect=node.connect)


@asynccontextmanager
async def open_group(version="23.10", stream="s", **settings):
    """Yield a node that has the group "g"."""
    async with open_node(port=None, version=version) as node:
        async with connect(node) as conn:
            await conn.create_persistent(stream, "g", PersistentSettings(start_from=START, **settings))
        yield node


async def consumers(node):
    async with open_admin(node.settings, connect=node.connect) as admin:
        return (await admin.group("s", "g")).summary.consumers


def open_joins(node):
    calls = [name for connection in node.faults._http.grpc for name, _ in connection.open_calls()]
    return calls.count("PersistentSubscriptions/Read")


async def give_up_joining(conn, after=0.5):
    with trio.move_on_after(after) as scope:
        async with conn.subscribe_persistent("s", "g"):
            pass
    assert scope.cancelled_caught


# --- late answers


@both
@pytest.mark.parametrize(("seconds", "count"), [(1.5, 1), (3, 100), pytest.param(12, 2, marks=pytest.mark.slow)])
async def test_after_late_answers_the_group_has_one_consumer_which_gets_all_events(protocol, seconds, count):
    async with open_group() as node, connect(node, protocol) as conn:
        node.faults.answer_late(seconds, JOIN, count=count)
        async with conn.subscribe_persistent("s", "g") as events:
            await trio.sleep(seconds + 1)
            assert await consumers(node) == 1
            await conn.append("s", new_events(6))
            with trio.fail_after(1):
                assert [(await anext(events)).number for _ in range(6)] == list(range(6))
        await trio.sleep(0.1)
        assert (await consumers(node), open_joins(node)) == (0, 0)


@pytest.mark.slow
async def test_the_first_join_is_used_if_its_answer_comes_first():
    async with open_group("26.1") as node, connect(node) as conn:
        node.faults.answer_late(20, JOIN, count=100)
        began = trio.current_time()
        async with conn.subscribe_persistent("s", "g"):
            assert trio.current_time() - began == pytest.approx(20)


@both
@pytest.mark.slow
async def test_a_cancelled_join_is_left_after_its_answer(protocol):
    async with open_group() as node, connect(node, protocol) as conn:
        node.faults.answer_late(100, JOIN)
        began = trio.current_time()
        await give_up_joining(conn)
        assert trio.current_time() - began == pytest.approx(0.5)
        await trio.sleep(99)
        assert await consumers(node) == 1
        await trio.sleep(1)
        assert await consumers(node) == 0


@both
async def test_a_join_that_times_out_is_left_after_its_answer(protocol):
    async with open_group() as node, connect(node, protocol, operation_timeout=3) as conn:
        node.faults.answer_late(10, JOIN, count=100)
        with pytest.raises(OperationTimedOut, match="operation_timeout"):
            await drain_numbers(conn, "s")
        await trio.sleep(10)
        assert await consumers(node) == 0


@pytest.mark.slow
async def test_a_join_is_left_after_its_answer_if_the_read_beside_it_fails():
    async with open_group() as node, connect(node) as conn:
        node.faults.answer_late(10, JOIN)
        node.faults.drop_reply(Command.READ_STREAM_EVENTS_BACKWARD)
        async with conn.subscribe_persistent("s", "g"):
            await trio.sleep(10)
            assert await consumers(node) == 1


@pytest.mark.parametrize(("protocol", "stream"), [("grpc", "s"), ("grpc", "ž"), ("tcp", "s")])
async def test_our_own_late_join_does_not_count_as_another_consumer(protocol, stream):
    async with open_group(stream=stream, subscriber_max_count=1) as node, connect(node, protocol) as conn:
        await conn.append(stream, new_events(2))
        node.faults.answer_late(4, JOIN)
        assert await drain_numbers(conn, stream) == [0, 1]


@both
@pytest.mark.slow
async def test_a_full_group_is_reported_although_a_join_was_dropped(protocol):
    async with (
        open_group(subscriber_max_count=1) as node,
        connect(node, protocol) as conn,
        conn.subscribe_persistent("s", "g"),
    ):
        node.faults.drop_reply(JOIN)
        with trio.fail_after(9), pytest.raises(TooManyConsumers):
            await drain_numbers(conn, "s")


@pytest.mark.parametrize("is_dropped", [False, True])
async def test_the_join_that_replaces_a_full_call_may_be_late_or_dropped(is_dropped, monkeypatch):
    monkeypatch.setattr(consuming, "MAX_BODY", 100)
    async with open_group() as node, connect(node) as conn:
        await conn.append("s", new_events(3))
        async with conn.subscribe_persistent("s", "g", in_flight=1) as events:
            if is_dropped:
                node.faults.drop_reply(JOIN)
            else:
                node.faults.answer_late(2, JOIN)
            with trio.fail_after(5):
                numbers = set()
                for _ in range(3):
                    numbers.add((event := await anext(events)).number)
                    await events.ack(event)
                assert numbers == {0, 1, 2}
            await trio.sleep(2)
            assert await consumers(node) == 1
        assert node.faults.history[-1].details.startswith("hit")


# --- no answers


@pytest.mark.parametrize(("version", "seconds"), [("23.10", 9), ("26.1", 0)])
@pytest.mark.slow
async def test_a_starting_server_is_joined_once_its_groups_run(version, seconds):
    async with open_group(version) as node, connect(node) as conn:
        node.faults.starting(silent=0, refusing=0)
        began = trio.current_time()
        async with conn.subscribe_persistent("s", "g"):
            assert (trio.current_time() - began, await consumers(node)) == (pytest.approx(seconds), 1)
            await trio.sleep(120)
            assert open_joins(node) == 1


@pytest.mark.slow
async def test_joins_are_bounded_however_long_a_server_drops_them():
    async with open_group() as node, connect(node) as conn, conn.subscribe_persistent("s", "g") as events:
        node.faults.restart(down=0.1)
        node.faults.starting(silent=0, refusing=0, groupless=300)
        most = 0
        for _ in range(300):
            await trio.sleep(1)
            most = max(most, open_joins(node))
        assert most == 8
        await conn.append("s", new_events(1))
        with trio.fail_after(60):
            assert (await anext(events)).number == 0


@pytest.mark.slow
async def test_joins_do_not_pile_up_before_a_frozen_server_and_move_with_its_proxy():
    async with open_group() as node, open_group() as other:
        proxy = node.faults.proxy()
        settings = node.settings.replace(grpc=True, port=node.http_port, operation_timeout=100)
        async with open_connection(settings, connect=proxy.connect) as conn, trio.open_nursery() as nursery:

            async def freeze_and_switch():
                await trio.sleep(0.5)
                node.faults.pause()
                sent = conn.statistics().frames_sent
                await trio.sleep(70)
                assert conn.statistics().frames_sent - sent == 2
                proxy.switch(other)

            node.faults.drop_reply(JOIN)
            nursery.start_soon(freeze_and_switch)
            with trio.fail_after(80):
                async with conn.subscribe_persistent("s", "g"):
                    assert await consumers(other) == 1


# --- closing


@pytest.mark.parametrize(("late", "waits", "left"), [(0.9, 0.4, 0), (5, 0.8, 1)])
async def test_closing_waits_for_the_answer_to_a_join_but_only_for_close_timeout(late, waits, left):
    async with open_group() as node:
        async with connect(node) as conn:
            node.faults.answer_late(late, JOIN)
            await give_up_joining(conn)
            began = trio.current_time()
        assert trio.current_time() - began == pytest.approx(waits)
        await trio.sleep(10)
        assert await consumers(node) == left


async def test_closing_does_not_wait_for_a_join_that_a_later_one_has_overtaken():
    async with open_group() as node:
        async with connect(node) as conn:
            node.faults.drop_reply(JOIN)
            async with conn.subscribe_persistent("s", "g"):
                began = trio.current_time()
        assert trio.current_time() == began


@pytest.mark.parametrize(("protocol", "left"), [("grpc", 1), ("tcp", 0)])
async def test_a_consumer_whose_connection_breaks_before_the_answer_stays_until_an_update(protocol, left):
    async with open_group() as node, connect(node, protocol) as conn:
        node.faults.answer_late(5, JOIN)
        await give_up_joining(conn)
        node.faults.kill_connections()
        await trio.sleep(10)
        assert await consumers(node) == left
        await conn.update_persistent("s", "g", PersistentSettings(start_from=START))
        assert await consumers(node) == 0
