"""A scripted server that answers one request wrongly."""

import struct

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.sessions.scripted import SETTINGS, UNKNOWN_ID, answer_read, answered, check_alive, open_scripted, reply_to
from tests.support.answers import event_read
from tests.support.peer import encode
from trio_extreme import BadRequest, DeleteResult, FrameTooLarge, NewEvent, OutcomeUnknown, messages
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import NO_CORRELATION


@pytest.mark.long
async def test_an_answer_of_nearly_2_gb_fails_its_request_alone(autojump_clock):
    """It is skipped as it comes, not stored; the next frame is read."""
    length = 2**31 - 1

    async def flood(peer):
        first = await peer.receive(Command.READ_EVENT)
        peer.send_bytes(struct.pack("<iBB16s", length, Command.READ_EVENT_COMPLETED, 0, first.correlation))
        second = await peer.receive(Command.READ_EVENT)
        chunk = bytes(16 * 1024 * 1024)
        left = length - 18
        while left:
            peer.send_bytes(chunk[:left])
            left -= min(left, len(chunk))
            await wait_all_tasks_blocked()
        answer_read(peer, second)

    async with open_scripted() as (conn, peer), trio.open_nursery() as nursery:
        nursery.start_soon(flood, peer)
        with pytest.raises(FrameTooLarge) as caught:
            await conn.read_event("s", 0)
        assert (caught.value.size, caught.value.limit) == (length, 64 * 1024 * 1024)
        assert (await conn.read_event("s", 7)).number == 7


async def test_a_bad_request_fails_its_request_alone(autojump_clock):
    async with open_scripted() as (conn, peer):
        reply_to(peer, Command.READ_EVENT, answered(Command.BAD_REQUEST, b"Could not unwrap network package"))
        with pytest.raises(BadRequest, match="Could not unwrap"):
            await conn.read_event("s", 0)
        await check_alive(conn, peer)


@pytest.mark.parametrize(
    "stray",
    [
        encode(Command.READ_EVENT_COMPLETED, UNKNOWN_ID, event_read(1)),
        encode(0x99, UNKNOWN_ID, b"\xff"),
        encode(Command.STREAM_EVENT_APPEARED, UNKNOWN_ID, b"\xff"),
        encode(Command.NOT_AUTHENTICATED, NO_CORRELATION),
        encode(Command.BAD_REQUEST, UNKNOWN_ID, b"no"),
    ],
)
async def test_a_stray_frame_is_counted_and_dropped(stray, autojump_clock):
    async with open_scripted() as (conn, peer):
        peer.send_bytes(stray * 3)
        await check_alive(conn, peer)
        assert conn.statistics().stray_frames == 3


async def test_a_second_answer_is_ignored(autojump_clock):
    """The first counts: side by side, and apart in one chunk."""

    def twice(peer, request):
        first, second = (encode(Command.READ_EVENT_COMPLETED, request.correlation, event_read(n)) for n in (1, 2))
        peer.send_bytes(first + second + encode(Command.HEARTBEAT_RESPONSE, UNKNOWN_ID) + second)

    async with open_scripted() as (conn, peer):
        reply_to(peer, Command.READ_EVENT, twice)
        assert (await conn.read_event("s", 0)).number == 1
        await check_alive(conn, peer)


async def test_the_answer_to_a_cancelled_call_is_dropped(autojump_clock):
    async with open_scripted() as (conn, peer):
        with trio.move_on_after(1) as scope:
            await conn.read_event("s", 1)
        assert scope.cancelled_caught
        answer_read(peer, await peer.receive(Command.READ_EVENT))
        await check_alive(conn, peer)
        assert conn.statistics().stray_frames == 1


async def test_an_answer_too_large_whose_caller_has_gone_is_skipped(autojump_clock):
    """The large page of a cancelled reader must not cost the other tasks their connection."""
    async with open_scripted() as (conn, peer):
        with trio.move_on_after(1):
            await conn.read_event("s", 1)
        request = await peer.receive(Command.READ_EVENT)
        length = SETTINGS.max_frame_size + 1
        peer.send_bytes(struct.pack("<iBB16s", length, Command.READ_EVENT_COMPLETED, 0, request.correlation))
        peer.send_bytes(bytes(length - 18))
        await check_alive(conn, peer)
        assert conn.statistics().stray_frames == 1


async def test_an_oversized_second_answer_is_ignored(autojump_clock):
    """The first of two counts, in one chunk and apart."""

    def twice(peer, request):
        first = encode(Command.READ_EVENT_COMPLETED, request.correlation, event_read(1))
        peer.send_bytes(first + encode(Command.READ_EVENT_COMPLETED, request.correlation, bytes(10_000)))

    async with open_scripted(SETTINGS.replace(max_frame_size=4096)) as (conn, peer):
        reply_to(peer, Command.READ_EVENT, twice)
        assert (await conn.read_event("s", 0)).number == 1
        await check_alive(conn, peer)


async def test_an_oversized_answer_to_a_write_raises_outcome_unknown(autojump_clock):
    """The answer is skipped, so the outcome is unknown."""
    async with open_scripted(SETTINGS.replace(max_frame_size=4096)) as (conn, peer):
        reply_to(peer, Command.WRITE_EVENTS, answered(Command.WRITE_EVENTS_COMPLETED, bytes(10_000)))
        with pytest.raises(OutcomeUnknown, match="max_frame_size") as caught:
            await conn.append("s", NewEvent("t"))
        assert isinstance(caught.value.__cause__, FrameTooLarge)
        await check_alive(conn, peer)


async def test_a_slow_scavenge_is_not_retried(autojump_clock):
    """Servers answer when it is done, so it is not retried after `attempt_timeout`."""
    async with open_scripted() as (conn, peer), trio.open_nursery() as nursery:

        async def scavenge():
            request = await peer.receive(Command.SCAVENGE_DATABASE)
            await trio.sleep(SETTINGS.attempt_timeout * 2)
            done = messages.ScavengeDatabaseCompleted(result=0, total_time_ms=5, total_space_saved=5)
            peer.send(Command.SCAVENGE_DATABASE_COMPLETED, request.correlation, done)

        nursery.start_soon(scavenge)
        done = await conn.execute(messages.ScavengeDatabase())
        assert isinstance(done, messages.ScavengeDatabaseCompleted)
        assert done.total_time_ms == 5
        assert peer.commands() == [Command.SCAVENGE_DATABASE]


async def test_a_hard_delete_finds_its_own_tombstone(autojump_clock):
    """The answer to the first attempt was lost."""
    async with open_scripted() as (conn, peer), trio.open_nursery() as nursery:

        async def delete():
            await peer.receive(Command.DELETE_STREAM)
            request = await peer.receive(Command.DELETE_STREAM)
            refusal = schema.DeleteStreamCompleted(result=schema.OperationResult.StreamDeleted)
            peer.send(Command.DELETE_STREAM_COMPLETED, request.correlation, refusal)

        nursery.start_soon(delete)
        assert await conn.delete_stream("s", expected=3, hard=True) == DeleteResult(None)


async def test_the_late_answer_to_an_earlier_attempt_is_dropped(autojump_clock):
    """Each attempt has its own id: pitfall 7."""

    async def play(peer):
        first = await peer.receive(Command.READ_EVENT)
        second = await peer.receive(Command.READ_EVENT)
        assert second.correlation != first.correlation
        assert second.payload == first.payload
        peer.send(Command.READ_EVENT_COMPLETED, first.correlation, event_read(1))
        await wait_all_tasks_blocked()
        peer.send(Command.READ_EVENT_COMPLETED, second.correlation, event_read(2))

    async with open_scripted() as (conn, peer), trio.open_nursery() as nursery:
        nursery.start_soon(play, peer)
        assert (await conn.read_event("s", 0)).number == 2
        assert conn.statistics().stray_frames == 1


async def test_reordered_answers_reach_their_callers(autojump_clock):
    """Pitfall 9."""
    numbers = {}

    async def ask(conn, number):
        numbers[number] = (await conn.read_event("s", number)).number

    async with open_scripted() as (conn, peer), trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(ask, conn, number)
        for request in reversed([await peer.receive(Command.READ_EVENT) for _ in range(20)]):
            answer_read(peer, request)
    assert numbers == {number: number for number in range(20)}


async def test_an_idle_connection_answers_heartbeats(autojump_clock):
    async with open_scripted() as (_, peer):
        for number in range(3):
            peer.send(Command.HEARTBEAT_REQUEST, bytes([number]) * 16)
            assert await peer.receive() == (Command.HEARTBEAT_RESPONSE, bytes([number]) * 16, b"", None)
