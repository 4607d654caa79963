"""Appends stay in order while their stream is searched for an earlier one with an unknown outcome."""

import pytest
import trio

from tests.engine.scripting import READ, SEARCH, WRITE, finish, serve, start
from tests.support.answers import Written, not_written, page
from tests.support.helpers import assert_nothing_left
from tests.support.lost import AT_ONCE, MUCH_LATER, asked, lose, open_over, settle
from tests.support.peer import Network, Peer
from tests.support.scripted_nodes import answer_no_stream
from tests.support.serving import OPS
from trio_extreme import ANY, ConnectionClosed, NewEvent, OperationTimedOut, OutcomeUnknown, open_connection
from trio_extreme.engine.append_recovery import MAX_SEARCHES
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")


async def append(nursery, conn, name, expected=ANY, *, stream="s", **options):
    return await start(nursery, conn.append, stream, NewEvent(name), expected=expected, **options)


def names(peer):
    """Return the event type of each append that a peer received, and "search" for each search."""
    return ["search" if each.command == SEARCH else each.message.events[0].event_type for each in asked(peer)]


async def test_earlier_appends_are_retried_at_once_and_later_ones_wait(nursery, peer, second):
    serve(second, WRITE)
    async with open_over(peer, second) as conn:
        before = await append(nursery, conn, "before", 3)
        uncertain = await append(nursery, conn, "uncertain")
        later = await append(nursery, conn, "later", 5)
        await lose(peer)
        new = await append(nursery, conn, "new", 6)
        search = await second.receive(SEARCH)
        assert names(second) == ["before", "search"]
        answer_no_stream(second, search)
        await finish(before, uncertain, later, new)
    assert names(second) == ["before", "search", "uncertain", "later", "new"]


async def test_search_begins_when_all_that_were_sent_have_an_answer(nursery, peer, second):
    serve(second, WRITE)
    async with open_over(peer, second) as conn:
        uncertain = await append(nursery, conn, "uncertain")
        await trio.sleep(3)
        sent = await append(nursery, conn, "sent", 5)
        # The first attempt times out.
        await trio.sleep(AT_ONCE.attempt_timeout - 2)
        later = await append(nursery, conn, "later", 6)
        await lose(peer)
        answer_no_stream(second, await second.receive(SEARCH))
        await finish(uncertain, sent, later)
    assert names(peer) == ["uncertain", "sent"]
    assert names(second) == ["search", "uncertain", "sent", "later"]


async def test_reads_and_other_streams_do_not_wait(nursery, conn, peer, second):
    serve(second, READ)
    uncertain = await append(nursery, conn, "uncertain")
    await lose(peer)
    search = await second.receive(SEARCH)
    serve(second, WRITE)
    await conn.append("other", NewEvent("other"))
    await conn.read_event("s", 0)
    await conn.ping()
    answer_no_stream(second, search)
    await uncertain.value()


async def test_order_survives_a_second_lost_session(nursery, peer, second, third):
    serve(third, WRITE)
    async with open_over(peer, second, third) as conn:
        uncertain = await append(nursery, conn, "uncertain")
        await lose(peer)
        await second.receive(SEARCH)
        later = await append(nursery, conn, "later", 3)
        await lose(second)
        newest = await append(nursery, conn, "newest", 4)
        answer_no_stream(third, await third.receive(SEARCH))
        await finish(uncertain, later, newest)
    assert names(second) == ["search"]
    assert names(third) == ["search", "uncertain", "later", "newest"]


async def test_append_of_another_user_waits_for_the_earlier_ones(nursery, peer, second):
    serve(second, WRITE)
    async with open_over(peer, second) as conn:
        one = await append(nursery, conn, "one")
        other = await append(nursery, conn, "other", credentials=OPS)
        await lose(peer)
        answer_no_stream(second, await second.receive(SEARCH))
        await finish(one, other)
    assert (names(peer), names(second)) == (["one"], ["search", "one", "other"])


async def test_failed_search_releases_later_appends(nursery, peer, second):
    serve(second, WRITE)
    second.always(SEARCH, Command.BAD_REQUEST, b"what?")
    async with open_over(peer, second) as conn:
        uncertain = await append(nursery, conn, "uncertain")
        later = await append(nursery, conn, "later", 3)
        await lose(peer)
        assert isinstance(await uncertain.error(), OutcomeUnknown)
        await later.value()
    assert names(second) == ["search", "later"]


async def test_search_after_a_refused_retry_holds_back_later_appends(nursery, peer, second):
    async with open_over(peer, second) as conn:
        refused = await append(nursery, conn, "refused", 3)
        await lose(peer)
        again = await second.receive(WRITE)
        second.reply(again, not_written(Written.WrongExpectedVersion))
        search = await second.receive(SEARCH)
        later = await append(nursery, conn, "later", 4)
        serve(second, WRITE)
        found = page([4], 3, last=4)
        found.events[0].event.event_id = again.message.events[0].event_id
        second.reply(search, found)
        assert (await refused.value()).last == 4
        await later.value()
    assert names(second) == ["refused", "search", "later"]


async def test_concurrent_searches_are_limited(nursery, conn, peer, second):
    """Servers disconnect clients that request pages faster than they read them."""
    serve(second, WRITE)
    calls = [await append(nursery, conn, "t", stream=f"s-{number}") for number in range(3 * MAX_SEARCHES)]
    await lose(peer)
    for done in range(len(calls)):
        search = await second.receive(SEARCH)
        await settle()
        assert names(second).count("search") == min(done + MAX_SEARCHES, len(calls))
        answer_no_stream(second, search)
        await settle()
    await finish(*calls)


# --- cancellation, timeouts and closing


async def test_cancelled_appends_are_dropped_and_the_others_keep_their_order(nursery, peer, second):
    serve(second, WRITE)
    async with open_over(peer, second) as conn:
        cancelled = await append(nursery, conn, "cancelled")
        uncertain = await append(nursery, conn, "uncertain")
        await lose(peer)
        search = await second.receive(SEARCH)
        calls = [await append(nursery, conn, f"later {number}") for number in range(3)]
        before = conn.statistics().queued_bytes
        cancelled.scope.cancel()
        calls[1].scope.cancel()
        await settle()
        assert conn.statistics().queued_bytes == before * 2 // 3
        answer_no_stream(second, search)
        await finish(uncertain, calls[0], calls[2])
    assert names(second) == ["search", "uncertain", "later 0", "later 2"]


async def test_cancelling_the_uncertain_append_releases_later_ones(nursery, peer, second):
    serve(second, WRITE)
    async with open_over(peer, second) as conn:
        uncertain = await append(nursery, conn, "uncertain")
        await lose(peer)
        await second.receive(SEARCH)
        later = await append(nursery, conn, "later")
        uncertain.scope.cancel()
        await later.value()
    assert names(second) == ["search", "later"]


@pytest.mark.parametrize("settings", [MUCH_LATER, AT_ONCE], ids=["offline", "searching"])
@pytest.mark.parametrize("ending", [trio.Cancelled, OperationTimedOut, ConnectionClosed])
async def test_appends_that_all_end_at_once_leave_nothing(settings, ending, nursery):
    """Trio runs their tasks in random order. Appends that were held back were never sent, so their outcome is known."""
    for _ in range(10):
        peer, second = Peer(), Peer()
        async with open_connection(settings, connect=Network(peer, second).connect) as conn:
            uncertain = await append(nursery, conn, "uncertain")
            await lose(peer)
            later = [await append(nursery, conn, "later") for _ in range(5)]
            if ending is trio.Cancelled:
                for call in (uncertain, *later):
                    call.scope.cancel()
                await settle()
                assert_nothing_left(conn)
                continue
            if ending is OperationTimedOut:
                await uncertain.error()
                await settle()
                assert_nothing_left(conn)
        assert isinstance(await uncertain.error(), OutcomeUnknown)
        assert {type(await call.error()) for call in later} == {ending}
        assert "later" not in names(second)
        assert_nothing_left(conn)
