"""Filtered reads and subscriptions, for which gRPC reports less progress than TCP."""

import pytest
import trio

from tests.support.helpers import new_events
from trio_extreme import CaughtUp, Checkpoint, Filter, Settings, open_connection
from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.operations.filtering import CHECKPOINT_INTERVAL


def intercept(handlers, option, action):
    """Run `action` before each read that has this option."""
    read = handlers["Streams/Read"]

    async def handle(call):
        receive = call.receive_only

        async def receive_and_act():
            request = await receive()
            if request.options.HasField(option):
                await action(call)
            return request

        call.receive_only = receive_and_act
        await read(call)

    handlers["Streams/Read"] = handle


@pytest.mark.parametrize("backwards", [False, True])
@pytest.mark.parametrize("streams", ["sxs", "xsxsx"])
@pytest.mark.parametrize("wanted", [Filter.by_stream("s"), Filter.by_stream(regex="^s")], ids=["prefix", "regex"])
async def test_a_slow_filtered_read_misses_no_event(conn, handlers, wanted, streams, backwards):
    positions = [(await conn.append(stream, new_events(1))).position for stream in streams]
    intercept(handlers, "filter", lambda call: trio.sleep(4.5))  # noqa: ASYNC105 - `intercept` awaits it
    reader = conn.read_all(filter=wanted, **({"backwards": True} if backwards else {"start": positions[0]}))
    assert [event.number async for event in reader] == sorted([0, 1], reverse=backwards)


async def test_a_live_filtered_subscription_gets_checkpoints_and_events(conn):
    await conn.append("other", new_events(1))
    async with conn.subscribe_all(filter=Filter.by_stream("s")) as events:
        items = events.with_notices()
        with trio.fail_after(5):
            while not isinstance(await anext(items), CaughtUp):
                pass
            skipped = await conn.append("other", new_events(CHECKPOINT_INTERVAL))
            checkpoint = await anext(items)
            assert isinstance(checkpoint, Checkpoint)
            assert checkpoint.position.commit == skipped.position.commit
            await conn.append("s", new_events(1))
            assert (await anext(items)).stream == "s"


@pytest.mark.parametrize("is_confirmed", [False, True])
async def test_a_subscription_whose_call_fails_is_opened_again(conn, handlers, nursery, is_confirmed):
    calls = []

    async def fail_once(call):
        calls.append(call)
        if len(calls) == 1:
            if is_confirmed:
                await call.send(confirmation={})
            raise CallFailed(Status.UNAVAILABLE, "upstream connection lost")
        nursery.start_soon(conn.append, "s", new_events(1))

    intercept(handlers, "subscription", fail_once)
    with trio.fail_after(10):
        async with conn.subscribe_all(filter=Filter.by_stream("s")) as events:
            assert (await anext(events)).stream == "s"
    assert len(calls) == 2


async def test_an_event_at_the_position_of_the_last_checkpoint_is_not_skipped(node, conn, handlers):
    """Servers can send a checkpoint at the position where the next event will be written."""
    calls = []

    async def end_after_a_checkpoint(call):
        calls.append(call)
        if len(calls) == 1:
            await call.send(confirmation={})
            position = (await conn.append("s", new_events(1))).position
            await call.send(checkpoint={"commit_position": position.commit, "prepare_position": position.prepare})
            await trio.sleep(2)
            node.faults.reset_call("Streams/Read")
            await trio.sleep_forever()

    await conn.append("other", new_events(1))
    intercept(handlers, "subscription", end_after_a_checkpoint)
    with trio.fail_after(10):
        async with conn.subscribe_all(filter=Filter.by_stream("s")) as events:
            assert (await anext(events)).stream == "s"


@pytest.mark.parametrize("version", ["23.10", "26.1"])
async def test_a_filtered_subscription_with_the_smallest_buffer_catches_up(node):
    settings = Settings.from_url(node.connection_string).replace(buffer_events=1)
    async with open_connection(settings, connect=node.connect) as conn:
        await conn.append("s", new_events(3))
        async with conn.subscribe_all(filter=Filter.by_stream("s")) as events:
            assert [(await anext(events)).number for _ in range(3)] == [0, 1, 2]
            while not isinstance(await anext(events.with_notices()), CaughtUp):
                pass
        assert conn.statistics().frames_sent < 20
