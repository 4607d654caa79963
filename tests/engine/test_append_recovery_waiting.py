"""Searches for unanswered appends: sharing them, losing the session, and cancellation."""

import pytest
import trio

from tests.support.answers import NotHandled, Written, event_read, not_handled, not_written, page, written
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.kinds import NO_STREAM_YET, READ_BACKWARD
from tests.support.lost import AT_ONCE, answer_all, asked, lose, not_handled_by, open_over, settle
from tests.support.peer import ANONYMOUS, Call, Peer, open_to
from trio_extreme import (
    Credentials,
    OutcomeUnknown,
    WriteResult,
    WrongExpectedVersion,
)
from trio_extreme.engine.pending import RETRY_DELAY
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

WRITE_DONE = Command.WRITE_EVENTS_COMPLETED
ATTEMPT = ANONYMOUS.attempt_timeout


async def append(nursery, conn, peer, stream="s", **options):
    """An append whose request has come to the peer."""
    call = Call(nursery, conn.append, stream, new_events(1), **options)
    await peer.receive(Command.WRITE_EVENTS)
    return call


def absent(peer, request):
    peer.send(request.command + 1, request.correlation, NO_STREAM_YET[1])


def write_all(peer):
    answer_all(peer, Command.WRITE_EVENTS, (WRITE_DONE, written(7, 7)))


def streams(peer, command):
    """The streams of the requests of a command that came."""
    messages = [request.message for request in asked(peer) if request.command == command]
    return [message.event_stream_id for message in messages]


# --- shared searches


@pytest.mark.parametrize("how", ["lost", "overdue"])
async def test_one_look_a_stream(how, nursery):
    """Missing appends are retried in their original order for each stream."""
    peer, second = Peer(), Peer()
    peers = (peer, second) if how == "lost" else (peer,)
    follower = peers[-1]
    answer_all(follower, READ_BACKWARD, NO_STREAM_YET)
    async with open_over(*peers) as conn:
        names = ["s", "t", "s", "u", "s", "t"]
        batches = [new_events(1, number) for number in range(6)]
        calls = []
        for stream, events in zip(names, batches, strict=True):
            calls.append(Call(nursery, conn.append, stream, events))
            await peer.receive(Command.WRITE_EVENTS)
        if how == "lost":
            peer.hang_up()
        again = [await follower.receive(Command.WRITE_EVENTS) for _ in names]
        for request in again:
            follower.send(WRITE_DONE, request.correlation, written())
        for call in calls:
            await call.value()
    assert sorted(streams(follower, READ_BACKWARD)) == ["s", "t", "u"]
    for stream in "stu":
        wanted = [events[0].data for name, events in zip(names, batches, strict=True) if name == stream]
        messages = [request.message for request in again]
        assert [message.events[0].data for message in messages if message.event_stream_id == stream] == wanted


async def test_each_is_told_its_own(nursery):
    """The search finds one append completely, one partly and one not at all."""
    peer, second = Peer(), Peer()
    async with open_over(peer, second) as conn:
        batches = [new_events(2) for _ in range(3)]
        calls = [Call(nursery, conn.append, "s", events) for events in batches]
        for _ in calls:
            await peer.receive(Command.WRITE_EVENTS)
        peer.hang_up()
        request = await second.receive(READ_BACKWARD)
        message = page([2, 1, 0], -1, end=True, last=2)
        for found, event in zip(message.events, [batches[1][0], batches[0][1], batches[0][0]], strict=True):
            found.event.event_id = event.id_bytes
        second.send(READ_BACKWARD + 1, request.correlation, message)
        assert await calls[0].value() == WriteResult(0, 1, None)
        assert isinstance(await calls[1].error(), OutcomeUnknown)
        again = (request := await second.receive(Command.WRITE_EVENTS)).message
        assert again.events[0].event_id == batches[2][0].id_bytes
        second.send(WRITE_DONE, request.correlation, written(3, 4))
        assert (await calls[2].value()).first == 3


async def test_others_may_not_read_what_we_may(nursery):
    """Appends with different credentials get separate searches."""
    peer, second = Peer(), Peer()
    write_all(second)
    answer_all(second, READ_BACKWARD, NO_STREAM_YET)
    async with open_over(peer, second) as conn:
        asking = [None, Credentials("ops", "secret"), None]
        calls = [await append(nursery, conn, peer, credentials=credentials) for credentials in asking]
        peer.hang_up()
        for call in calls:
            await call.value()
    looks = [request.credentials for request in asked(second) if request.command == READ_BACKWARD]
    assert len(looks) == 2
    assert set(looks) == set(asking)


async def test_who_comes_while_there_is_a_look_waits_for_the_next(nursery):
    """The running search may have read the stream before the later append was executed."""
    peer = Peer()
    async with open_to(peer) as conn:
        first = await append(nursery, conn, peer)
        await trio.sleep(1)
        later = await append(nursery, conn, peer)
        look = await peer.receive(READ_BACKWARD)
        await trio.sleep(2)
        assert streams(peer, READ_BACKWARD) == ["s"]
        write_all(peer)
        absent(peer, look)
        await first.value()
        absent(peer, await peer.receive(READ_BACKWARD))
        await later.value()


# --- a node that does not answer


async def test_a_node_that_is_not_ready_to_be_asked(nursery):
    peer, second = Peer(), Peer()
    write_all(second)
    async with open_over(peer, second) as conn:
        call = await append(nursery, conn, peer)
        peer.hang_up()
        for reason in (NotHandled.NotReady, NotHandled.TooBusy):
            not_handled_by(second, await second.receive(READ_BACKWARD), reason)
        absent(second, await second.receive(READ_BACKWARD))
        await call.value()
        assert trio.current_time() == pytest.approx(2 * RETRY_DELAY)


async def test_a_look_that_nobody_answers_in_time(nursery):
    """The retry has a new correlation id, so the late answer is ignored."""
    peer, second = Peer(), Peer()
    write_all(second)
    async with open_over(peer, second) as conn:
        call = await append(nursery, conn, peer)
        peer.hang_up()
        first = await second.receive(READ_BACKWARD)
        look = await second.receive(READ_BACKWARD)
        assert trio.current_time() == pytest.approx(ATTEMPT)
        absent(second, first)
        await settle()
        assert not call.done
        absent(second, look)
        await call.value()
        assert conn.statistics().stray_frames == 1


# --- the session dies


def hang_up(peer, look):
    peer.hang_up()


def break_for_all(peer, look):
    """Send invalid bytes that belong to no request."""
    peer.send_bytes(bytes(4))


def garble(peer, look):
    """Answer the search with an invalid payload."""
    peer.send(look.command + 1, look.correlation, b"\xff\xff")


def answer_another_request(peer, look):
    peer.send(Command.READ_EVENT_COMPLETED, look.correlation, event_read())


each_end = pytest.mark.parametrize("end", [hang_up, break_for_all, garble, answer_another_request])


@each_end
async def test_a_look_is_begun_again(end, nursery):
    """Pages from the lost session are discarded."""
    peer, second, third = Peer(), Peer(), Peer()
    write_all(third)
    async with open_over(peer, second, third) as conn:
        call = await append(nursery, conn, peer)
        peer.hang_up()
        first = await second.receive(READ_BACKWARD)
        second.send(READ_BACKWARD + 1, first.correlation, page([9, 8], 7, last=9))
        end(second, await second.receive(READ_BACKWARD))
        look = await third.receive(READ_BACKWARD)
        message = look.message
        assert (message.from_event_number, message.max_count) == (-1, 8)
        absent(third, look)
        assert (await call.value()).first == 7


@each_end
async def test_two_sessions_that_died_while_looking(end, nursery):
    """The search may be the cause, so it is given up. Other calls continue."""
    peer, second, third, fourth = Peer(), Peer(), Peer(), Peer()
    async with open_over(peer, second, third, fourth) as conn:
        call = await append(nursery, conn, peer)
        peer.hang_up()
        for follower in (second, third):
            end(follower, await follower.receive(READ_BACKWARD))
        assert isinstance(await call.error(), OutcomeUnknown)
        await conn.ping()
    assert [request.command for request in asked(fourth)] == [Command.PING]


async def test_a_session_that_died_while_looking_for_who_has_gone(nursery):
    """The lost session does not count against a later append."""
    peers = peer, second, third, fourth = [Peer() for _ in range(4)]
    async with open_over(*peers) as conn:
        first = await append(nursery, conn, peer)
        peer.hang_up()
        await second.receive(READ_BACKWARD)
        await lose(second)
        first.scope.cancel()
        await settle()
        third.unanswered()
        later = await append(nursery, conn, third)
        await third.receive(READ_BACKWARD)
        third.hang_up()
        write_all(fourth)
        absent(fourth, await fourth.receive(READ_BACKWARD))
        await later.value()


async def test_a_refusal_is_remembered_over_a_lost_session(nursery):
    """It is looked for, and not sent again: it was refused."""
    peer, second, third = Peer(), Peer(), Peer()
    async with open_over(peer, second, third) as conn:
        call = await append(nursery, conn, peer, expected=3)
        peer.hang_up()
        again = await second.receive(Command.WRITE_EVENTS)
        second.send(WRITE_DONE, again.correlation, not_written(Written.WrongExpectedVersion))
        await second.receive(READ_BACKWARD)
        # An answer that comes twice means nothing the second time.
        second.send(WRITE_DONE, again.correlation, written(9, 9))
        await settle()
        assert not call.done
        second.hang_up()
        absent(third, await third.receive(READ_BACKWARD))
        unknown = await call.error()
        assert isinstance(unknown, OutcomeUnknown)
        assert isinstance(unknown.__cause__, WrongExpectedVersion)
    assert [request.command for request in asked(third)] == [READ_BACKWARD]


# --- cancellation and timeouts


async def test_cancelled_while_there_is_a_look(nursery):
    """The search ends at once, and the next append starts a new one."""
    peer, second = Peer(), Peer()
    async with open_over(peer, second) as conn:
        call = await append(nursery, conn, peer)
        peer.hang_up()
        look = await second.receive(READ_BACKWARD)
        call.scope.cancel()
        await settle()
        assert_nothing_left(conn)
        absent(second, look)
        await conn.ping()
        assert conn.statistics().stray_frames == 1
        other = await append(nursery, conn, second)
        absent(second, await second.receive(READ_BACKWARD))
        again = await second.receive(Command.WRITE_EVENTS)
        second.send(WRITE_DONE, again.correlation, written())
        await other.value()
    assert streams(second, READ_BACKWARD) == ["s", "s"]


async def test_one_of_two_is_cancelled(nursery):
    peer, second = Peer(), Peer()
    write_all(second)
    async with open_over(peer, second) as conn:
        gone, staying = await append(nursery, conn, peer), await append(nursery, conn, peer)
        peer.hang_up()
        look = await second.receive(READ_BACKWARD)
        gone.scope.cancel()
        await settle()
        absent(second, look)
        assert (await staying.value()).first == 7
    assert len(streams(second, Command.WRITE_EVENTS)) == 1


@pytest.mark.parametrize("answer", ["silence", "not ready"])
async def test_out_of_time_while_there_is_a_look(answer, nursery):
    """The search ends with its append."""
    peer, second = Peer(), Peer()
    if answer == "not ready":
        answer_all(second, READ_BACKWARD, (Command.NOT_HANDLED, not_handled(NotHandled.NotReady)))
    async with open_over(peer, second, settings=AT_ONCE.replace(operation_timeout=20)) as conn:
        call = await append(nursery, conn, peer)
        peer.hang_up()
        assert isinstance(await call.error(), OutcomeUnknown)
        assert trio.current_time() == pytest.approx(20)
        await settle()
        assert_nothing_left(conn)
        looks = len(streams(second, READ_BACKWARD))
        await trio.sleep(100)
        assert len(streams(second, READ_BACKWARD)) == looks


async def test_out_of_time_in_the_moment_it_is_told(nursery, autojump_clock):
    """The tasks run in random order, but an append that has timed out is never sent."""
    for _ in range(20):
        peer, second = Peer(), Peer()
        async with open_over(peer, second, settings=AT_ONCE.replace(operation_timeout=8)) as conn:
            call = await append(nursery, conn, peer)
            await trio.sleep(6)
            peer.hang_up()
            absent(second, await second.receive(READ_BACKWARD))
            # Time passes while everybody has something to do, as it does outside of tests.
            autojump_clock.jump(2)
            assert isinstance(await call.error(), OutcomeUnknown)
            await settle()
            assert streams(second, Command.WRITE_EVENTS) == []
