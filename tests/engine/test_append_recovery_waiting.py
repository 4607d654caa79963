"""Searches for unanswered appends: sharing them, losing the session, and cancellation."""

import pytest
import trio

from tests.engine.scripting import NOT_READY, READ_DONE, SEARCH, WRITE, finish, serve, stored, streams
from tests.support.answers import NotHandled, Written, event_read, not_written, page, written
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.lost import AT_ONCE, asked, lose, not_handled_by, open_over, settle
from tests.support.peer import ANONYMOUS, Call, Peer
from tests.support.scripted_nodes import answer_no_stream
from trio_extreme import OutcomeUnknown, WriteResult, WrongExpectedVersion
from trio_extreme.engine.pending import RETRY_DELAY
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

ATTEMPT = ANONYMOUS.attempt_timeout


async def append(nursery, conn, peer, stream="s", **options):
    """An append whose request has come to the peer."""
    call = Call(nursery, conn.append, stream, new_events(1), **options)
    await peer.receive(WRITE)
    return call


# --- shared searches


@pytest.mark.parametrize("how", ["lost", "overdue"])
async def test_appends_to_a_stream_share_one_search(how, nursery, peer, second):
    """Missing appends are retried in their original order for each stream."""
    peers = (peer, second) if how == "lost" else (peer,)
    follower = peers[-1]
    serve(follower, SEARCH)
    async with open_over(*peers) as conn:
        names = ["s", "t", "s", "u", "s", "t"]
        batches = [new_events(1, number) for number in range(6)]
        calls = []
        for stream, events in zip(names, batches, strict=True):
            calls.append(Call(nursery, conn.append, stream, events))
            await peer.receive(WRITE)
        if how == "lost":
            peer.hang_up()
        again = []
        for _ in names:
            again.append(await follower.receive(WRITE))
            follower.reply(again[-1], written())
        await finish(*calls)
    assert sorted(streams(follower, SEARCH)) == ["s", "t", "u"]
    for stream in "stu":
        wanted = [events[0].data for name, events in zip(names, batches, strict=True) if name == stream]
        messages = [request.message for request in again]
        assert [message.events[0].data for message in messages if message.event_stream_id == stream] == wanted


async def test_shared_search_gives_each_append_its_own_result(nursery, conn, peer, second):
    """The search finds one append completely, one partly and one not at all."""
    batches = [new_events(2) for _ in range(3)]
    calls = [Call(nursery, conn.append, "s", events) for events in batches]
    for _ in calls:
        await peer.receive(WRITE)
    peer.hang_up()
    second.reply(await second.receive(SEARCH), stored([2, 1, 0], [batches[1][0], *batches[0][::-1]], end=True))
    assert await calls[0].value() == WriteResult(0, 1, None)
    assert isinstance(await calls[1].error(), OutcomeUnknown)
    again = (request := await second.receive(WRITE)).message
    assert again.events[0].event_id == batches[2][0].id_bytes
    second.reply(request, written(3, 4))
    assert (await calls[2].value()).first == 3


async def test_appends_that_expire_one_after_another_share_a_search(nursery, conn, peer):
    first = await append(nursery, conn, peer)
    await trio.sleep(1)
    later = await append(nursery, conn, peer)
    search = await peer.receive(SEARCH)
    assert trio.current_time() == pytest.approx(1 + ATTEMPT)
    serve(peer, WRITE)
    answer_no_stream(peer, search)
    await finish(first, later)
    assert streams(peer, SEARCH) == ["s"]


# --- a node that does not answer


async def test_search_is_retried_while_the_node_is_not_ready(nursery, conn, peer, second):
    serve(second, WRITE)
    call = await append(nursery, conn, peer)
    peer.hang_up()
    for reason in (NotHandled.NotReady, NotHandled.TooBusy):
        not_handled_by(second, await second.receive(SEARCH), reason)
    answer_no_stream(second, await second.receive(SEARCH))
    await call.value()
    assert trio.current_time() == pytest.approx(2 * RETRY_DELAY)


async def test_unanswered_search_is_retried_under_a_new_id(nursery, conn, peer, second):
    serve(second, WRITE)
    call = await append(nursery, conn, peer)
    peer.hang_up()
    first = await second.receive(SEARCH)
    search = await second.receive(SEARCH)
    assert trio.current_time() == pytest.approx(ATTEMPT)
    answer_no_stream(second, first)
    await settle()
    assert not call.done
    answer_no_stream(second, search)
    await call.value()
    assert conn.statistics().stray_frames == 1


# --- the session dies


ENDS = {
    "hang-up": lambda peer, search: peer.hang_up(),
    "invalid frame": lambda peer, search: peer.send_bytes(bytes(4)),
    "invalid page": lambda peer, search: peer.reply(search, b"\xff\xff"),
    "wrong command": lambda peer, search: peer.send(READ_DONE, search.correlation, event_read()),
}
each_end = pytest.mark.parametrize("end", ENDS.values(), ids=ENDS.keys())


@each_end
async def test_search_restarts_in_the_next_session(end, *, nursery, conn, peer, second, third):
    serve(third, WRITE)
    call = await append(nursery, conn, peer)
    peer.hang_up()
    first = await second.receive(SEARCH)
    second.reply(first, page([9, 8], 7, last=9))
    end(second, await second.receive(SEARCH))
    search = await third.receive(SEARCH)
    assert (search.message.from_event_number, search.message.max_count) == (-1, 8)
    answer_no_stream(third, search)
    assert (await call.value()).first == 7


@each_end
async def test_search_is_given_up_after_two_lost_sessions(end, nursery, peer, second, third):
    """The search may be the cause, so it is given up. Other calls continue."""
    fourth = Peer()
    async with open_over(peer, second, third, fourth) as conn:
        call = await append(nursery, conn, peer)
        peer.hang_up()
        for follower in (second, third):
            end(follower, await follower.receive(SEARCH))
        assert isinstance(await call.error(), OutcomeUnknown)
        await conn.ping()
    assert [request.command for request in asked(fourth)] == [Command.PING]


async def test_lost_search_of_a_cancelled_append_does_not_count_for_later_ones(nursery):
    peers = peer, second, third, fourth = [Peer() for _ in range(4)]
    async with open_over(*peers) as conn:
        first = await append(nursery, conn, peer)
        peer.hang_up()
        await second.receive(SEARCH)
        await lose(second)
        first.scope.cancel()
        await settle()
        third.unanswered()
        later = await append(nursery, conn, third)
        await third.receive(SEARCH)
        third.hang_up()
        serve(fourth, WRITE)
        answer_no_stream(fourth, await fourth.receive(SEARCH))
        await later.value()


async def test_refused_retry_is_not_sent_again_after_a_lost_search(nursery, peer, second, third):
    async with open_over(peer, second, third) as conn:
        call = await append(nursery, conn, peer, expected=3)
        peer.hang_up()
        again = await second.receive(WRITE)
        second.reply(again, not_written(Written.WrongExpectedVersion))
        await second.receive(SEARCH)
        # An answer that comes twice means nothing the second time.
        second.reply(again, written(9, 9))
        await settle()
        assert not call.done
        serve(third, SEARCH)
        second.hang_up()
        unknown = await call.error()
        assert isinstance(unknown, OutcomeUnknown)
        assert isinstance(unknown.__cause__, WrongExpectedVersion)
    assert {request.command for request in asked(third)} == {SEARCH}


async def test_search_that_is_due_while_offline_waits_for_the_next_session(nursery, peer, second):
    async with open_over(peer, None, serve(second, SEARCH, WRITE)) as conn:
        call = Call(nursery, conn.append, "s", new_events(1))
        peer.reply(await peer.receive(WRITE), not_written(Written.CommitTimeout))
        peer.hang_up()
        await call.value()
    assert second.commands() == [SEARCH, WRITE]


# --- cancellation and timeouts


async def test_cancelling_ends_the_search_and_the_next_append_starts_another(nursery, peer, second):
    async with open_over(peer, second) as conn:
        call = await append(nursery, conn, peer)
        peer.hang_up()
        search = await second.receive(SEARCH)
        call.scope.cancel()
        await settle()
        assert_nothing_left(conn)
        answer_no_stream(second, search)
        await conn.ping()
        assert conn.statistics().stray_frames == 1
        other = await append(nursery, conn, second)
        answer_no_stream(second, await second.receive(SEARCH))
        again = await second.receive(WRITE)
        second.reply(again, written())
        await other.value()
    assert streams(second, SEARCH) == ["s", "s"]


@pytest.mark.parametrize("answer", ["silence", "not ready"])
async def test_search_ends_when_its_append_times_out(answer, nursery, peer, second):
    if answer == "not ready":
        second.always(SEARCH, *NOT_READY)
    async with open_over(peer, second, settings=AT_ONCE.replace(operation_timeout=20)) as conn:
        call = await append(nursery, conn, peer)
        peer.hang_up()
        assert isinstance(await call.error(), OutcomeUnknown)
        assert trio.current_time() == pytest.approx(20)
        await settle()
        assert_nothing_left(conn)
        searches = len(streams(second, SEARCH))
        await trio.sleep(100)
        assert len(streams(second, SEARCH)) == searches


async def test_append_that_times_out_as_its_search_ends_is_not_retried(nursery, autojump_clock):
    for _ in range(20):
        peer, second = Peer(), Peer()
        async with open_over(peer, second, settings=AT_ONCE.replace(operation_timeout=8)) as conn:
            call = await append(nursery, conn, peer)
            await trio.sleep(6)
            peer.hang_up()
            answer_no_stream(second, await second.receive(SEARCH))
            # Time passes while tasks are runnable, as it does with a real clock.
            autojump_clock.jump(2)
            assert isinstance(await call.error(), OutcomeUnknown)
            await settle()
            assert streams(second, WRITE) == []


# --- how far a later search reads


async def test_search_for_a_second_attempt_reads_back_to_where_the_first_search_ended(nursery, conn, peer):
    events = new_events(1)
    call = Call(nursery, conn.append, "s", events)
    await peer.receive(WRITE)
    peer.reply(await peer.receive(SEARCH), stored([2, 1, 0], end=True))
    await peer.receive(WRITE)
    peer.reply(await peer.receive(SEARCH), stored(range(11, 3, -1)))
    peer.reply(await peer.receive(SEARCH), stored([3, 2, 1, 0], events, last=11, end=True))
    assert await call.value() == WriteResult(3, 3, None)


async def test_search_for_a_second_attempt_does_not_need_the_events_that_the_first_search_saw(nursery, conn, peer):
    """They were truncated meanwhile."""
    call = await append(nursery, conn, peer)
    peer.reply(await peer.receive(SEARCH), stored([2, 1, 0], end=True))
    await peer.receive(WRITE)
    peer.always(SEARCH, Command.READ_STREAM_EVENTS_BACKWARD_COMPLETED, stored([2], end=True))
    peer.always(WRITE, Command.WRITE_EVENTS_COMPLETED, written(3, 3))
    assert (await call.value()).last == 3


@pytest.mark.parametrize(("last", "error"), [(3, OutcomeUnknown), (4, WrongExpectedVersion)])
async def test_refused_retry_is_final_only_after_the_expected_number(last, error, *, nursery, conn, peer, second):
    """While the stream ends at that number, the first attempt can still succeed."""
    call = await append(nursery, conn, peer, expected=3)
    peer.hang_up()
    second.reply(await second.receive(WRITE), not_written(Written.WrongExpectedVersion))
    second.reply(await second.receive(SEARCH), stored(range(last, -1, -1), end=True))
    assert type(await call.error()) is error
