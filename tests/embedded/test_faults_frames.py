"""Faults that delay, repeat, drop and cut frames."""

from random import Random

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.embedded.raw_client import (
    ADMIN,
    append,
    choose,
    connect_raw,
    is_alive,
    new_events,
    new_id,
    pack,
    read_event,
    subscribe,
    subscribe_filtered,
)
from trio_extreme.errors import InvalidArgument
from trio_extreme.wire.commands import Command

READ = read_event("people", 0)


def commands(replies):
    return [reply and reply.command for reply in replies]


async def send_requests(raw, *requests):
    """Send pings, reads and appends; returns their correlation ids."""
    ids = [new_id() for _ in requests]
    for command, correlation in zip(requests, ids, strict=True):
        messages = {Command.READ_EVENT: READ, Command.WRITE_EVENTS: append("people", new_events(1))}
        await raw.stream.send_all(pack(command, messages.get(command, b"echo"), ADMIN, correlation))
    return ids


async def test_delayed_frames_keep_their_order(node, raw):
    await raw.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    node.faults.delay(0.5)
    ids = await send_requests(raw, Command.PING, Command.WRITE_EVENTS, Command.PING)
    assert await raw.receive_for(0.49) == []
    replies = await raw.receive_for(0.02)
    assert [reply.correlation for reply in replies if reply and reply.command != Command.STREAM_EVENT_APPEARED] == ids


@pytest.mark.parametrize(("delays", "arrivals"), [((0.3, 0.1), (0.3, 0.3)), ((0.1, 0.3), (0.1, 0.3))])
async def test_changing_the_delay_affects_only_new_frames_and_keeps_the_order(node, raw, delays, arrivals):
    ids = []
    for seconds in delays:
        node.faults.delay(seconds)
        ids += await send_requests(raw, Command.PING)
        await wait_all_tasks_blocked()
    for correlation, time in zip(ids, arrivals, strict=True):
        assert ((await raw.receive()).correlation, trio.current_time()) == (correlation, pytest.approx(time))


async def test_heartbeats_are_delayed(node, raw):
    node.faults.delay(0.5)
    assert commands([await raw.receive()]) == [Command.HEARTBEAT_REQUEST]
    assert trio.current_time() == pytest.approx(2.5)


async def test_a_delay_of_zero_sends_the_delayed_frames(node, raw):
    with node.faults.delay(60):
        await raw.send(Command.PING, b"first")
        assert await raw.receive_for(1) == []
        node.faults.delay(0)
        assert len(await raw.receive_for(0.1)) == 1
    assert await is_alive(raw)
    assert [happening.details for happening in node.faults.history] == ["60 s", "over"]


async def test_a_delay_ends_by_itself(node, raw):
    node.faults.delay(60, lasting=1)
    assert await is_alive(raw)
    assert trio.current_time() == pytest.approx(1)
    assert await is_alive(raw)
    assert trio.current_time() == pytest.approx(1)


async def test_a_closing_connection_waits_for_its_delayed_frames(node, raw):
    node.faults.delay(1.5)
    await raw.stream.send_all(pack(Command.PING, b"echo") + (3).to_bytes(4, "little"))
    assert await raw.receive_for(1.4) == []
    assert commands(await raw.receive_for(0.2)) == [Command.PONG, Command.BAD_REQUEST, None]


async def test_frames_for_a_connection_that_was_killed_are_lost(node, raw):
    node.faults.delay(1)
    await raw.send(Command.PING)
    await trio.sleep(0.5)
    node.faults.kill_connections()
    assert await raw.receive_for(5) == [None]


async def test_a_late_answer_lets_others_pass(node, raw):
    node.faults.answer_late(1)
    late, *others = await send_requests(raw, Command.READ_EVENT, Command.READ_EVENT, Command.WRITE_EVENTS)
    replies = await raw.receive_for(0.9)
    assert [reply and reply.correlation for reply in replies] == others
    (reply,) = await raw.receive_for(0.2)
    assert reply.correlation == late


async def test_events_and_the_drop_of_a_subscription_wait_for_its_late_confirmation(node, raw):
    correlation = new_id()
    node.faults.answer_late(1, Command.SUBSCRIBE_TO_STREAM)
    await raw.stream.send_all(pack(Command.SUBSCRIBE_TO_STREAM, subscribe("people"), ADMIN, correlation))
    await send_requests(raw, Command.WRITE_EVENTS)
    await raw.stream.send_all(pack(Command.UNSUBSCRIBE_FROM_STREAM, b"", ADMIN, correlation))
    assert commands(await raw.receive_for(0.9)) == [Command.WRITE_EVENTS_COMPLETED]
    expected = [Command.SUBSCRIPTION_CONFIRMATION, Command.STREAM_EVENT_APPEARED, Command.SUBSCRIPTION_DROPPED]
    assert commands(await raw.receive_for(0.2)) == expected


async def test_clear_sends_late_answers_at_once(node, raw):
    node.faults.answer_late(60)
    await send_requests(raw, Command.READ_EVENT)
    assert await raw.receive_for(1) == []
    node.faults.clear()
    assert commands(await raw.receive_for(0.1)) == [Command.READ_EVENT_COMPLETED]


async def test_a_late_answer_ends_with_its_connection(node, raw):
    node.faults.answer_late(1)
    await send_requests(raw, Command.READ_EVENT)
    await trio.sleep(0.5)
    node.faults.restart(graceful=True)
    assert await raw.receive_for(5) == [None]
    await wait_all_tasks_blocked()
    assert not node._injector.busy


async def test_answer_twice_repeats_answers_but_not_pushed_events(node, raw):
    subscription = (await raw.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))).correlation
    node.faults.answer_twice(count=2)
    one, two, three = await send_requests(raw, Command.READ_EVENT, Command.WRITE_EVENTS, Command.WRITE_EVENTS)
    replies = await raw.receive_for(0.1)
    assert [reply.correlation for reply in replies if reply.correlation != subscription] == [one, one, two, two, three]
    assert replies[0] == replies[1]
    assert (commands(replies).count(Command.STREAM_EVENT_APPEARED), node.store.last_number("people")) == (2, 1)


async def test_drop_reply_with_kill_carries_out_the_write_and_cuts_the_connection(node):
    raw, reader = await connect_raw(node), await connect_raw(node)
    await reader.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    node.faults.drop_reply(kill=True)
    await send_requests(raw, Command.WRITE_EVENTS, Command.WRITE_EVENTS)
    assert await raw.receive_for(1) == [None]
    assert node.store.last_number("people") == 0
    assert commands(await reader.receive_for(1)) == [Command.STREAM_EVENT_APPEARED]


@pytest.mark.parametrize("version", ["20.10"])
async def test_a_subscription_ends_if_its_confirmation_is_dropped(node, raw):
    node.faults.drop_reply(count=2)
    await raw.send(Command.SUBSCRIBE_TO_STREAM, subscribe("people"), ADMIN)
    await raw.send(Command.FILTERED_SUBSCRIBE_TO_STREAM, subscribe_filtered(choose("p"), 1), ADMIN)
    await send_requests(raw, Command.WRITE_EVENTS)
    assert commands(await raw.receive_for(1)) == [Command.WRITE_EVENTS_COMPLETED]


async def test_error_replies_are_dropped_too(node, raw):
    node.faults.drop_reply(Command.READ_EVENT, count=2)
    await raw.send(Command.READ_EVENT, read_event("", 0), ADMIN)
    with node.faults.not_ready():
        await raw.send(Command.READ_EVENT, READ, ADMIN)
        assert await raw.receive_for(1) == []


@pytest.mark.parametrize("name", ["PING", "HEARTBEAT_REQUEST", "AUTHENTICATE", "IDENTIFY_CLIENT"])
async def test_pings_and_handshakes_are_affected_only_if_named(node, raw, name):
    node.faults.drop_reply()
    node.faults.drop_reply(Command[name])
    await raw.send(Command[name])
    assert await raw.receive_for(0.5) == []
    assert (await raw.ask(Command[name])).command == Command[name] + 1
    await raw.send(Command.READ_EVENT, READ, ADMIN)
    assert await raw.receive_for(0.5) == []


async def test_the_oldest_matching_fault_applies_to_an_answer(node, raw):
    node.faults.drop_reply(Command.WRITE_EVENTS)
    node.faults.answer_twice()
    _, read = await send_requests(raw, Command.WRITE_EVENTS, Command.READ_EVENT)
    replies = await raw.receive_for(1)
    assert [reply and reply.correlation for reply in replies] == [read, read]
    assert not node._injector.busy


async def read_to_end(raw):
    return b"".join([chunk async for chunk in raw.stream])


@pytest.mark.parametrize(("where", "size"), [(1, 1), (3, 3), (4, 4), (21, 21), (22, 22), (25, 25), (26, 25), (999, 25)])
async def test_a_frame_is_cut_at_the_given_offset(node, raw, where, size):
    """The whole frame has 26 bytes."""
    assert await is_alive(raw)
    node.faults.cut_inside_frame(where)
    correlation, _ = await send_requests(raw, Command.PING, Command.WRITE_EVENTS)
    assert await read_to_end(raw) == pack(Command.PONG, b"echo", None, correlation)[:size]
    assert node.store.last_number("people") == -1


async def test_a_random_cut_reaches_every_offset(node):
    sizes = []
    for where in (*map(Random, range(100)), None):
        raw = await connect_raw(node)
        node.faults.cut_inside_frame(where)
        await send_requests(raw, Command.PING)
        sizes.append(len(await read_to_end(raw)))
    assert set(sizes) == set(range(1, 26))


async def test_one_frame_to_each_connection_is_cut(node):
    raws = [await connect_raw(node) for _ in range(2)]
    node.faults.cut_inside_frame(5)
    assert await is_alive(await connect_raw(node))
    for raw in raws:
        await send_requests(raw, Command.PING)
        assert len(await read_to_end(raw)) == 5
    assert await is_alive(await connect_raw(node))


async def test_without_each_only_the_very_next_frame_is_cut(node):
    raws = [await connect_raw(node) for _ in range(2)]
    node.faults.cut_inside_frame(5, each=False)
    new = await connect_raw(node)
    await send_requests(new, Command.PING)
    assert len(await read_to_end(new)) == 5
    for raw in raws:
        assert await is_alive(raw)


async def test_a_heartbeat_is_cut_too(node, raw):
    node.faults.cut_inside_frame(5)
    assert await read_to_end(raw) == b"\x12\0\0\0\x01"
    assert trio.current_time() == pytest.approx(2)


async def test_a_frame_that_was_delayed_before_the_cut_arrives_whole(node, raw):
    with node.faults.delay(1):
        (correlation,) = await send_requests(raw, Command.PING)
        await trio.sleep(0.5)
        node.faults.cut_inside_frame(5)
        await send_requests(raw, Command.PING)
        assert await read_to_end(raw) == pack(Command.PONG, b"echo", None, correlation) + b"\x16\0\0\0\x04"


async def test_an_answer_that_comes_twice_is_cut_once(node, raw):
    node.faults.answer_twice()
    node.faults.cut_inside_frame(5)
    await send_requests(raw, Command.READ_EVENT)
    assert len(await read_to_end(raw)) == 5


@pytest.mark.parametrize(
    ("begin", "text"),
    [
        (lambda faults: faults.pause(-1), "seconds: .* not -1"),
        (lambda faults: faults.refuse(float("nan")), "seconds: .* not nan"),
        (lambda faults: faults.not_ready(float("inf")), "seconds: .* not inf"),
        (lambda faults: faults.restart(-1), "down: .* not -1"),
        (lambda faults: faults.starting(silent=-1), "silent: .* not -1"),
        (lambda faults: faults.delay(-1), "seconds: .* not -1"),
        (lambda faults: faults.delay(1, lasting=-1), "lasting: .* not -1"),
        (lambda faults: faults.answer_late(-1), "seconds: .* not -1"),
        (lambda faults: faults.answer_late(1, count=0), "count: .* not 0"),
        (lambda faults: faults.drop_reply(Command.PONG), "command: .*PONG"),
        (lambda faults: faults.drop_reply(Command.CHECKPOINT_REACHED), "command: .*CHECKPOINT_REACHED"),
        (lambda faults: faults.cut_inside_frame(0), "where: .* not 0"),
    ],
)
async def test_an_invalid_argument_is_refused(node, begin, text):
    with pytest.raises(InvalidArgument, match=text):
        begin(node.faults)
    assert node.faults.history == []
    assert await is_alive(await connect_raw(node))
