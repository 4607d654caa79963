"""Appends stay in order while their stream is searched for an earlier one with an unknown outcome."""

import pytest
import trio

from tests.engine.test_append_recovery_waiting import absent, write_all
from tests.support.answers import Written, event_read, not_written, page
from tests.support.helpers import assert_nothing_left
from tests.support.kinds import READ_BACKWARD
from tests.support.lost import AT_ONCE, MUCH_LATER, answer_all, asked, lose, open_over, settle
from tests.support.peer import Call, Network, Peer
from trio_extreme import (
    ANY,
    ConnectionClosed,
    Credentials,
    NewEvent,
    OperationTimedOut,
    OutcomeUnknown,
    open_connection,
)
from trio_extreme.engine.append_recovery import MAX_SEARCHES
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

WRITE, WRITE_DONE = Command.WRITE_EVENTS, Command.WRITE_EVENTS_COMPLETED


async def append(nursery, conn, name, expected=ANY, *, stream="s", **options):
    """An append of an event of this type, which has gone as far as it can."""
    call = Call(nursery, conn.append, stream, NewEvent(name), expected=expected, **options)
    await settle()
    return call


def names(peer):
    """Return the event type of each append that a peer received, and "look" for each search."""
    found = []
    for request in asked(peer):
        message = request.message
        found.append("look" if request.command == READ_BACKWARD else message.events[0].event_type)
    return found


async def finish(*calls):
    for call in calls:
        await call.value()


async def test_the_original_order(nursery):
    """Earlier appends are retried at once, and later ones wait for the search."""
    peer, second = Peer(), Peer()
    write_all(second)
    async with open_over(peer, second) as conn:
        before = await append(nursery, conn, "before", 3)
        looked_for = await append(nursery, conn, "looked for")
        behind = await append(nursery, conn, "behind", 5)
        await lose(peer)
        new = await append(nursery, conn, "new", 6)
        look = await second.receive(READ_BACKWARD)
        assert names(second) == ["before", "look"]
        absent(second, look)
        await finish(before, looked_for, behind, new)
    assert names(second) == ["before", "look", "looked for", "behind", "new"]


async def test_what_was_sent_goes_before_what_already_waited_when_its_session_died(nursery):
    peer, second = Peer(), Peer()
    write_all(second)
    async with open_over(peer, second) as conn:
        looked_for = await append(nursery, conn, "looked for")
        await peer.receive(WRITE)
        await trio.sleep(3)
        sent = await append(nursery, conn, "sent", 5)
        await peer.receive(WRITE)
        # No answer to the first is waited for any longer.
        await peer.receive(READ_BACKWARD)
        behind = await append(nursery, conn, "behind", 6)
        await lose(peer)
        absent(second, await second.receive(READ_BACKWARD))
        await finish(looked_for, sent, behind)
    assert names(peer) == ["looked for", "sent", "look"]
    assert names(second) == ["look", "looked for", "sent", "behind"]


async def test_everything_else_goes_on(nursery):
    """Reads and appends to other streams do not wait."""
    peer, second = Peer(), Peer()
    answer_all(second, Command.READ_EVENT, (Command.READ_EVENT_COMPLETED, event_read()))
    async with open_over(peer, second) as conn:
        looked_for = await append(nursery, conn, "looked for")
        await lose(peer)
        look = await second.receive(READ_BACKWARD)
        write_all(second)
        await conn.append("other", NewEvent("other"))
        await conn.read_event("s", 0)
        await conn.ping()
        absent(second, look)
        await looked_for.value()


async def test_over_another_lost_session(nursery):
    peer, second, third = Peer(), Peer(), Peer()
    write_all(third)
    async with open_over(peer, second, third) as conn:
        looked_for = await append(nursery, conn, "looked for")
        await lose(peer)
        await second.receive(READ_BACKWARD)
        behind = await append(nursery, conn, "behind", 3)
        await lose(second)
        newest = await append(nursery, conn, "newest", 4)
        absent(third, await third.receive(READ_BACKWARD))
        await finish(looked_for, behind, newest)
    assert names(second) == ["look"]
    assert names(third) == ["look", "looked for", "behind", "newest"]


async def test_behind_all_looks_into_a_stream(nursery):
    """There is one for each that asked as somebody else."""
    peer, second = Peer(), Peer()
    write_all(second)
    async with open_over(peer, second) as conn:
        one = await append(nursery, conn, "one", credentials=Credentials("one", "secret"))
        other = await append(nursery, conn, "other", credentials=Credentials("other", "secret"))
        behind = await append(nursery, conn, "behind", 3)
        await lose(peer)
        looks = [await second.receive(READ_BACKWARD) for _ in range(2)]
        absent(second, looks[0])
        await settle()
        assert "behind" not in names(second)
        absent(second, looks[1])
        await finish(one, other, behind)
    assert names(second)[-1] == "behind"


async def test_when_nothing_comes_of_the_look(nursery):
    peer, second = Peer(), Peer()
    write_all(second)
    answer_all(second, READ_BACKWARD, (Command.BAD_REQUEST, b"what?"))
    async with open_over(peer, second) as conn:
        looked_for = await append(nursery, conn, "looked for")
        behind = await append(nursery, conn, "behind", 3)
        await lose(peer)
        assert isinstance(await looked_for.error(), OutcomeUnknown)
        await behind.value()
    assert names(second) == ["look", "behind"]


async def test_when_the_refusal_is_looked_for(nursery):
    """The refused append is not retried, and the next one is sent."""
    peer, second = Peer(), Peer()
    async with open_over(peer, second) as conn:
        refused = await append(nursery, conn, "refused", 3)
        await lose(peer)
        again = await second.receive(WRITE)
        second.send(WRITE_DONE, again.correlation, not_written(Written.WrongExpectedVersion))
        look = await second.receive(READ_BACKWARD)
        behind = await append(nursery, conn, "behind", 4)
        write_all(second)
        stored = page([4], 3, last=4)
        message = again.message
        stored.events[0].event.event_id = message.events[0].event_id
        second.send(READ_BACKWARD + 1, look.correlation, stored)
        assert (await refused.value()).last == 4
        await behind.value()
    assert names(second) == ["refused", "look", "behind"]


async def test_so_many_looks_at_a_time(nursery):
    """Pages that come faster than they are read would get us cut off."""
    peer, second = Peer(), Peer()
    write_all(second)
    async with open_over(peer, second) as conn:
        calls = [await append(nursery, conn, "t", stream=f"s-{number}") for number in range(3 * MAX_SEARCHES)]
        await lose(peer)
        for done in range(len(calls)):
            look = await second.receive(READ_BACKWARD)
            await settle()
            assert names(second).count("look") == min(done + MAX_SEARCHES, len(calls))
            absent(second, look)
            await settle()
        await finish(*calls)


# --- cancellation, timeouts and closing


async def test_cancelled(nursery):
    """The cancelled append is never sent, but later ones are."""
    peer, second = Peer(), Peer()
    write_all(second)
    async with open_over(peer, second) as conn:
        looked_for = await append(nursery, conn, "looked for")
        await lose(peer)
        look = await second.receive(READ_BACKWARD)
        calls = [await append(nursery, conn, f"behind {number}") for number in range(3)]
        before = conn.statistics().queued_bytes
        calls[1].scope.cancel()
        await settle()
        assert conn.statistics().queued_bytes == before * 2 // 3
        absent(second, look)
        await finish(looked_for, calls[0], calls[2])
    assert names(second) == ["look", "looked for", "behind 0", "behind 2"]


async def test_who_was_looked_for_is_cancelled(nursery):
    """There is nothing to find out any more."""
    peer, second = Peer(), Peer()
    write_all(second)
    async with open_over(peer, second) as conn:
        looked_for = await append(nursery, conn, "looked for")
        await lose(peer)
        await second.receive(READ_BACKWARD)
        behind = await append(nursery, conn, "behind")
        looked_for.scope.cancel()
        await behind.value()
    assert names(second) == ["look", "behind"]


@pytest.mark.parametrize("when", ["offline", "looking"])
async def test_all_are_cancelled(when, nursery):
    """Trio runs the cancelled tasks in random order."""
    for _ in range(10):
        peer, second = Peer(), Peer()
        settings = MUCH_LATER if when == "offline" else AT_ONCE
        async with open_connection(settings, connect=Network(peer, second).connect) as conn:
            calls = [await append(nursery, conn, "looked for")]
            await lose(peer)
            calls += [await append(nursery, conn, "behind") for _ in range(5)]
            for call in calls:
                call.scope.cancel()
            await settle()
            assert_nothing_left(conn)


@pytest.mark.parametrize("when", ["offline", "looking"])
async def test_all_are_out_of_time(when, nursery):
    """The waiting appends were never sent, so their outcome is known."""
    peer, second = Peer(), Peer()
    settings = MUCH_LATER if when == "offline" else AT_ONCE
    async with open_connection(settings, connect=Network(peer, second).connect) as conn:
        looked_for = await append(nursery, conn, "looked for")
        await lose(peer)
        behind = [await append(nursery, conn, "behind") for _ in range(5)]
        assert isinstance(await looked_for.error(), OutcomeUnknown)
        for call in behind:
            assert isinstance(await call.error(), OperationTimedOut)
        await settle()
        assert_nothing_left(conn)
    assert "behind" not in names(second)


@pytest.mark.parametrize("when", ["offline", "looking"])
async def test_the_block_is_left(when, nursery):
    for _ in range(10):
        peer, second = Peer(), Peer()
        settings = MUCH_LATER if when == "offline" else AT_ONCE
        async with open_connection(settings, connect=Network(peer, second).connect) as conn:
            looked_for = await append(nursery, conn, "looked for")
            await lose(peer)
            behind = [await append(nursery, conn, "behind") for _ in range(5)]
        assert isinstance(await looked_for.error(), OutcomeUnknown)
        for call in behind:
            assert isinstance(await call.error(), ConnectionClosed)
        assert_nothing_left(conn)
