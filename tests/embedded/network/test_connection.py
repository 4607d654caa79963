from unittest.mock import AsyncMock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.embedded.raw_client import append, connect_raw, new_event, new_events, pack, read_stream, subscribe
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import NO_CORRELATION

MIB = 1024 * 1024
FORWARD = Command.READ_STREAM_EVENTS_FORWARD


@pytest.fixture
def version():
    return "4.1.1"


@pytest.fixture
def connection(node, raw):
    """The node's end of `raw`."""
    return next(iter(node._connections))


async def request_pages(node, raw, size, count=1):
    """Store an event of this size and request it, without reading the answers."""
    node.store.append("people", -2, [new_event(data=bytes(size))])
    for _ in range(count):
        await raw.send(FORWARD, read_stream("people", 0, 1))
        await wait_all_tasks_blocked()


# Answers


async def test_a_client_that_reads_may_request_more_than_the_send_limit(node, raw):
    node.store.append("people", -2, [new_event(data=bytes(MIB))])
    await raw.stream.send_all(b"".join(pack(FORWARD, read_stream("people")) for _ in range(30)))
    assert [len((await raw.receive()).message.events) for _ in range(30)] == [1] * 30


async def test_small_frames_are_sent_together(raw):
    await raw.stream.send_all(pack(Command.PING) * 20)
    await wait_all_tasks_blocked()
    assert len(await raw.stream.receive_some()) == 20 * len(pack(Command.PING))


# Ends


@pytest.mark.parametrize("prefix", [3, 0, -1, 64 * MIB + 1, 2**31 - 1])
async def test_an_invalid_frame_length_ends_the_connection(raw, prefix):
    # The length alone must be enough, even in pieces.
    for byte in prefix.to_bytes(4, "little", signed=True):
        await raw.stream.send_all(bytes([byte]))
        await wait_all_tasks_blocked()
    error = await raw.receive()
    assert error[:2] == (Command.BAD_REQUEST, NO_CORRELATION)
    assert await raw.receive() is None


async def test_a_client_that_closes_during_a_send_is_removed(node, raw):
    await request_pages(node, raw, MIB)
    assert node.traffic()[0].unsent > 0
    await raw.stream.aclose()
    await wait_all_tasks_blocked()
    assert node.traffic() == []


async def test_a_reset_ends_the_connection(raw, connection):
    await wait_all_tasks_blocked()
    connection._stream.receive_some = AsyncMock(side_effect=trio.BrokenResourceError)
    await raw.send(Command.HEARTBEAT_RESPONSE)
    assert await raw.receive_for(1) == [None]


async def test_a_closing_connection_waits_one_second_for_its_client_to_read(node, raw, connection):
    await request_pages(node, raw, MIB)
    connection.shut_down()
    await trio.sleep(0.99)
    assert node.traffic()
    await trio.sleep(0.02)
    assert node.traffic() == []


async def test_requests_after_a_fatal_error_are_ignored(raw):
    frame = bytearray(pack(Command.PING))
    frame[5] = 0x02
    await raw.stream.send_all(bytes(frame) + pack(Command.PING))
    error = await raw.receive()
    assert error.command == Command.BAD_REQUEST
    assert await raw.receive() is None


# Heartbeats


async def test_any_byte_counts_as_an_answer_to_a_heartbeat(raw):
    for byte in pack(Command.PING) * 2:
        await trio.sleep(2.9)
        await raw.stream.send_all(bytes([byte]))
    commands = []
    while len(commands) < 3 or commands[-1] != Command.PONG:
        reply = await raw.receive()
        commands.append(reply.command)
    assert set(commands) == {Command.HEARTBEAT_REQUEST, Command.PONG}


@pytest.mark.parametrize(("version", "heartbeats"), [("4.1.1", 0), ("5.0", 3)])
async def test_later_servers_send_heartbeats_if_they_have_nothing_else_to_send(raw, version, heartbeats):
    """Only every other interval, because a heartbeat counts as traffic."""
    for _ in range(11):
        await raw.send(Command.HEARTBEAT_RESPONSE)
        await trio.sleep(1)
    assert [reply and reply.command for reply in await raw.receive_for(0.1)] == [Command.HEARTBEAT_REQUEST] * heartbeats


@pytest.mark.parametrize(("version", "asked"), [("4.1.1", [2, 5]), ("5.0", [2, 6])])
async def test_the_time_of_the_second_heartbeat_depends_on_the_version(raw, version, asked):
    """5.0 checks at fixed intervals. 4.1.1 restarts the interval after the timeout."""
    times = []
    start = trio.current_time()
    while await raw.receive():
        times.append(trio.current_time() - start)
        if len(times) == 1:
            await trio.sleep(0.5)
            await raw.send(Command.HEARTBEAT_RESPONSE)
    assert times == [pytest.approx(time) for time in asked]
    assert trio.current_time() - start == pytest.approx(asked[-1] + 1)


async def test_the_heartbeat_timeout_applies_while_a_send_is_blocked(node, raw):
    await request_pages(node, raw, MIB)
    await trio.sleep(5.1)
    assert node.traffic() == []


# Limits


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1"])
@pytest.mark.slow
async def test_only_later_servers_have_a_send_limit(node, raw, version):
    await request_pages(node, raw, 10 * MIB, count=12)
    await trio.sleep(1.1)
    if version == "3.9.4":
        assert [(await raw.receive()).command for _ in range(12)] == [FORWARD + 1] * 12
    else:
        assert node.traffic() == []


async def test_one_frame_may_exceed_the_send_limit_and_the_next_closes_the_connection(node, raw, connection):
    await request_pages(node, raw, 11 * MIB)
    assert not connection.hanging_up
    assert len((await raw.receive()).message.events) == 1
    await request_pages(node, raw, 11 * MIB)
    await raw.send(Command.PING)
    await trio.sleep(0.1)
    page, reason, end = await raw.receive_for(1)
    assert (page.command, reason[:2], end) == (FORWARD + 1, (Command.BAD_REQUEST, NO_CORRELATION), None)
    assert b"Connection pending send bytes is too large" in reason.message


@pytest.mark.parametrize("version", ["3.9.4"])
@pytest.mark.slow
async def test_too_many_queued_frames_close_the_connection(node, raw, connection):
    await raw.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    (record,) = node.store.append("people", -2, new_events(1)).records
    for count, is_closing in ((50_001, False), (1, True), (1, True)):
        node._service.hub.publish([record] * count)
        assert connection.hanging_up is is_closing
    assert [reply and reply.command for reply in await raw.receive_for(1)] == [Command.BAD_REQUEST, None]


async def test_a_slow_subscriber_does_not_block_writers(node, raw):
    await (await connect_raw(node)).ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    for _ in range(15):
        reply = await raw.ask(Command.WRITE_EVENTS, append("people", [new_event(data=bytes(MIB))]))
        assert reply.message.result == 0
