"""The checks of an index read it backwards, which takes longer as the index grows."""

from math import inf
from types import SimpleNamespace
from uuid import UUID

import pytest
import trio

from tests.support.grpc_nodes import open_over_grpc
from tests.support.indexes import follow, read, shrink_batches
from trio_extreme import Filter, NewEvent, OperationTimedOut, open_connection
from trio_extreme.embedded.grpc import reading

pytestmark = pytest.mark.usefixtures("autojump_clock")

ORDERS = Filter.by_index("$idx-ce-order")


@pytest.fixture
def checks(monkeypatch, autojump_clock):
    """Each backward read of an index takes `seconds`."""

    async def read_slowly(reader):
        if reader.index is not None and reader._backward:
            await trio.sleep(checks.seconds)
        await read_once(reader)

    checks = SimpleNamespace(seconds=0)
    read_once = reading._Reader.read_once
    monkeypatch.setattr(reading._Reader, "read_once", read_slowly)
    return checks


async def fill(conn):
    await conn.append("order-1", [NewEvent("Placed", id=UUID(int=number + 1)) for number in range(23)])
    return await read(conn, Filter.by_stream("order-"))


@pytest.mark.parametrize("settings", [{}, {"buffer_events": 2}], ids=["pushed", "in pages"])
@pytest.mark.parametrize("seconds", [10, 100])
async def test_a_subscription_starts_and_says_what_it_waits_for(checks, caplog, seconds, settings):
    checks.seconds = seconds
    async with open_over_grpc(**settings) as (_, conn):
        first, *rest = await fill(conn)
        with trio.fail_after(20 * seconds):
            assert await follow(conn, ORDERS, after=first) == rest
    assert "'$idx-ce-order' for an open transaction" in caplog.text


async def test_a_higher_attempt_timeout_avoids_the_repetition(checks, caplog):
    checks.seconds = 10
    async with open_over_grpc(attempt_timeout=15) as (_, conn):
        first, *rest = await fill(conn)
        with trio.fail_after(21):
            assert await follow(conn, ORDERS, after=first) == rest
    assert not caplog.messages


async def test_a_read_waits_up_to_its_deadline(checks):
    async with open_over_grpc() as (_, conn):
        _, *rest = await fill(conn)
        checks.seconds = 10
        assert await read(conn, ORDERS, start=rest[0]) == rest
        checks.seconds = inf
        with trio.fail_after(31), pytest.raises(OperationTimedOut):
            await read(conn, ORDERS, start=rest[0])


async def test_a_live_subscription_outlasts_a_check_that_is_never_answered(checks):
    async with open_over_grpc() as (node, conn), conn.subscribe_all(filter=ORDERS) as events:
        await conn.append("order-1", NewEvent("First"))
        await anext(events)
        await trio.sleep(2)
        checks.seconds = inf
        node.faults.reset_call("Streams/Read")
        await trio.sleep(2)
        checks.seconds = 0
        await conn.append("order-1", NewEvent("Second"))
        with trio.fail_after(10):
            assert (await anext(events)).type == "Second"


async def test_the_call_after_a_check_has_a_timeout_again(checks, monkeypatch):
    async def ignore_once(reader):
        monkeypatch.undo()
        await trio.sleep_forever()

    monkeypatch.setattr(reading._Reader, "subscribe", ignore_once)
    async with open_over_grpc() as (_, conn):
        first, *rest = await fill(conn)
        with trio.fail_after(10):
            assert await follow(conn, ORDERS, after=first) == rest


async def test_a_rollback_of_the_server_during_a_check_loses_no_event(checks, monkeypatch):
    async def roll_back():
        await trio.sleep(1)
        checks.seconds = 0
        proxy.switch(old)

    shrink_batches(monkeypatch, 4, flush=20)
    checks.seconds = inf
    async with open_over_grpc() as (new, to_new), open_over_grpc("26.0") as (old, to_old):
        first, *rest = await fill(to_new)
        assert await fill(to_old) == [first, *rest]
        proxy = new.faults.proxy()
        async with open_connection(new.settings, connect=proxy.connect) as conn, trio.open_nursery() as nursery:
            nursery.start_soon(roll_back)
            with trio.fail_after(60):
                assert await follow(conn, ORDERS, after=first) == rest
