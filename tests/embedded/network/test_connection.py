from contextlib import asynccontextmanager, suppress
from random import Random

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.embedded.talk import ADMIN, Talk, append, new_event, new_events, pack, read_stream, subscribe
from trio_extreme.embedded.network.connection import Connection
from trio_extreme.embedded.network.fault_injection import FaultInjector
from trio_extreme.embedded.network.memory import MemoryStream, memory_connection
from trio_extreme.embedded.network.scheduler import Scheduler
from trio_extreme.embedded.requests.acl import DEFAULT_USERS
from trio_extreme.embedded.service import Service
from trio_extreme.embedded.storage.committer import Committer, run_inline
from trio_extreme.embedded.storage.store import Store
from trio_extreme.embedded.versions import find_version
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import NO_CORRELATION

MIB = 1024 * 1024
FORWARD = Command.READ_STREAM_EVENTS_FORWARD


def new_service(version="4.1.1"):
    return Service(Store(find_version(version)), DEFAULT_USERS)


def new_connection(service, stream):
    injector = FaultInjector(Scheduler())
    return Connection(
        service, stream, Random(1), injector, Committer(service.store.storage, run_inline, injector.go_on, lambda: None)
    )


@asynccontextmanager
async def serving(service, capacity=256 * 1024):
    ours, theirs = memory_connection(capacity)
    connection = new_connection(service, ours)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection.run)
        yield connection, Talk(theirs)
        nursery.cancel_scope.cancel()


# Answers


async def test_many_pages_asked_for_at_once_reach_who_reads_them(autojump_clock):
    service = new_service()
    service.store.append("people", -2, [new_event(data=bytes(MIB)) for _ in range(4)])
    async with serving(service) as (_, talk):
        await talk.stream.send_all(b"".join(pack(FORWARD, read_stream("people", 0, 1)) for _ in range(30)))
        pages = [await talk.hear() for _ in range(30)]
    assert all(page is not None and len(page.message.events) == 1 for page in pages)


async def test_small_frames_leave_together(autojump_clock):
    async with serving(new_service()) as (_, talk):
        await talk.stream.send_all(pack(Command.PING) * 20)
        await wait_all_tasks_blocked()
        assert len(await talk.stream.receive_some()) == 20 * len(pack(Command.PING))


# Ends


@pytest.mark.parametrize("prefix", [3, 0, -1, 64 * MIB + 1, 2**31 - 1])
async def test_a_frame_of_impossible_length_ends_it(prefix, autojump_clock):
    async with serving(new_service()) as (_, talk):
        # The length alone must be enough, even in pieces.
        for byte in prefix.to_bytes(4, "little", signed=True):
            await talk.stream.send_all(bytes([byte]))
            await wait_all_tasks_blocked()
        last_word = await talk.hear()
        assert last_word[:2] == (Command.BAD_REQUEST, NO_CORRELATION)
        assert await talk.hear() is None


async def test_a_client_that_leaves_while_it_is_sent_to_is_forgotten(autojump_clock):
    service = new_service()
    service.store.append("people", -2, [new_event(data=bytes(MIB))])
    async with serving(service) as (connection, talk):
        await talk.tell(FORWARD, read_stream("people"))
        await wait_all_tasks_blocked()
        assert connection._unsent > 0
        await talk.stream.aclose()
        await wait_all_tasks_blocked()
        assert connection._scope.cancel_called


class Resetting(MemoryStream):
    """A stream whose peer sent a reset."""

    async def receive_some(self, max_bytes=None):
        await trio.lowlevel.checkpoint()
        raise trio.BrokenResourceError


async def test_a_reset_ends_it(autojump_clock):
    ours, theirs = memory_connection()
    ours.__class__ = Resetting
    await new_connection(new_service(), ours).run()
    assert await theirs.receive_some() == b""


async def test_after_the_last_word_nothing_is_answered(autojump_clock):
    bad, ping = pack(Command.PING), pack(Command.PING)
    async with serving(new_service()) as (_, talk):
        frame = bytearray(bad)
        frame[5] = 0x02
        await talk.stream.send_all(bytes(frame) + ping)
        last_word = await talk.hear()
        assert last_word.command == Command.BAD_REQUEST
        assert await talk.hear() is None


async def test_last_words_that_nobody_reads_do_not_hold_it_up(autojump_clock):
    async with serving(new_service(), capacity=30) as (connection, talk):
        await talk.stream.send_all(pack(Command.PING, b"x" * 100))
        await wait_all_tasks_blocked()
        connection.shut_down()
        start = trio.current_time()
        await trio.sleep(5)
        assert connection._scope.cancelled_caught
        assert connection._scope.deadline - start == pytest.approx(1.0)


# Heartbeats


async def test_any_byte_is_a_sign_of_life(autojump_clock):
    async with serving(new_service()) as (_, talk):
        for byte in pack(Command.PING) * 2:
            await trio.sleep(2.9)
            await talk.stream.send_all(bytes([byte]))
        commands = []
        while len(commands) < 3 or commands[-1] != Command.PONG:
            reply = await talk.hear()
            commands.append(reply.command)
        assert set(commands) == {Command.HEARTBEAT_REQUEST, Command.PONG}


@pytest.mark.parametrize(("version", "asks"), [("4.1.1", 0), ("5.0", 3)])
async def test_a_client_that_is_sent_nothing_is_asked_by_a_server_that_heartbeats_when_idle(
    version, asks, autojump_clock
):
    """Only every other interval, because a heartbeat counts as traffic."""
    async with serving(new_service(version)) as (_, talk):
        for _ in range(11):
            await talk.tell(Command.HEARTBEAT_RESPONSE)
            await trio.sleep(1)
        assert [reply and reply.command for reply in await talk.hear_for(0.1)] == [Command.HEARTBEAT_REQUEST] * asks


@pytest.mark.parametrize(("version", "asked"), [("4.1.1", [2, 5]), ("5.0", [2, 6])])
async def test_when_a_client_is_asked_that_answered_once(version, asked, autojump_clock):
    """5.0 checks at fixed intervals. 4.1.1 restarts the interval after the timeout."""
    async with serving(new_service(version)) as (_, talk):
        times = []
        start = trio.current_time()
        while await talk.hear():
            times.append(trio.current_time() - start)
            if len(times) == 1:
                await trio.sleep(0.5)
                await talk.tell(Command.HEARTBEAT_RESPONSE)
        assert times == [pytest.approx(time) for time in asked]
        assert trio.current_time() - start == pytest.approx(asked[-1] + 1)


async def test_a_client_that_does_not_read_is_cut_off_for_its_silence_too(autojump_clock):
    service = new_service()
    service.store.append("people", -2, [new_event(data=bytes(MIB))])
    async with serving(service) as (connection, talk):
        await talk.tell(FORWARD, read_stream("people"))
        await trio.sleep(5.1)
        assert connection._scope.cancel_called


# Limits


async def ask_for_pages(talk, number):
    for _ in range(number):
        await talk.tell(FORWARD, read_stream("people", 0, 1))
        await wait_all_tasks_blocked()


async def keep_alive(talk):
    with suppress(trio.BrokenResourceError):
        while True:
            await trio.sleep(0.5)
            await talk.tell(Command.HEARTBEAT_RESPONSE)


@pytest.mark.parametrize(("version", "arrive"), [("3.9.4", 12), ("4.1.1", None)])
async def test_a_client_that_does_not_read_its_pages(version, arrive, autojump_clock):
    """As seen of real servers: twelve pages of 10 MiB asked for, and none read for three seconds."""
    service = new_service(version)
    service.store.append("people", -2, [new_event(data=bytes(10 * MIB))])
    async with serving(service) as (connection, talk), trio.open_nursery() as nursery:
        nursery.start_soon(keep_alive, talk)
        await ask_for_pages(talk, 12)
        await trio.sleep(0.9)
        if arrive is None:
            await trio.sleep(0.2)
            assert connection._scope.cancelled_caught
        else:
            pages = [await talk.hear() for _ in range(arrive)]
            assert all(page is not None and page.command == FORWARD + 1 for page in pages)
        nursery.cancel_scope.cancel()


async def test_what_waits_is_counted_before_a_frame_is_queued(autojump_clock):
    """One page above the limit is sent. The next frame closes the connection."""
    service = new_service()
    service.store.append("people", -2, [new_event(data=bytes(11 * MIB))])
    async with serving(service) as (connection, talk):
        await ask_for_pages(talk, 1)
        assert not connection.hanging_up
        page = await talk.hear()
        assert len(page.message.events) == 1

        await ask_for_pages(talk, 1)
        await talk.tell(Command.PING)
        await trio.sleep(0.1)
        assert connection.hanging_up
        assert (await talk.hear() or page).command == FORWARD + 1
        reason = await talk.hear()
        assert reason[:2] == (Command.BAD_REQUEST, NO_CORRELATION)
        assert b"Connection pending send bytes is too large" in reason.message
        assert await talk.hear() is None


async def test_too_many_frames_close_it(autojump_clock):
    service = new_service("3.9.4")
    async with serving(service, capacity=100) as (connection, talk):
        await talk.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
        (record,) = appended = service.store.append("people", -2, new_events(1)).records
        service.hub.publish(appended)
        await wait_all_tasks_blocked()
        service.hub.publish([record] * 50_001)
        assert not connection.hanging_up
        service.hub.publish([record])
        assert connection.hanging_up
        service.hub.publish([record])
        assert len(connection._queue) == 1


async def test_a_slow_client_holds_up_nobody_else(autojump_clock):
    service = new_service()
    async with serving(service) as (_, slow), serving(service) as (_, other):
        await slow.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
        for _ in range(15):
            reply = await other.ask(Command.WRITE_EVENTS, append("people", [new_event(data=bytes(MIB))]), ADMIN)
            assert reply.message.result == 0
