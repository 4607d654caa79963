"""Catch-up subscriptions to the log of all streams, which go by positions."""

from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.support.answers import appeared, log_page, record
from tests.support.following import (
    APPEARED,
    CONFIRMATION,
    READ_LOG,
    READ_LOG_COMPLETED,
    SUBSCRIBE,
    append,
    assert_silent,
    followed,
    give_log,
    open_to_each,
    take,
)
from tests.support.peer import Peer
from trio_extreme import (
    CaughtUp,
    Credentials,
    NewEvent,
    Position,
)
from trio_extreme.reading.catch_up import PATIENCE, PUSH_PATIENCE
from trio_extreme.wire import schema

pytestmark = pytest.mark.usefixtures("autojump_clock")


async def places(conn):
    """Return the positions of all events."""
    return [event.position.commit async for event in conn.read_all()]


async def confirm_log(peer, last):
    """Confirm the next subscription with this position of the last record."""
    request = await peer.receive(SUBSCRIBE)
    confirmation = schema.SubscriptionConfirmation(last_commit_position=last)
    peer.send(CONFIRMATION, request.correlation, confirmation)
    await wait_all_tasks_blocked()
    return request


async def push_log(peer, request, *at):
    """In the log, where an event is counts, and not its number."""
    for place in at:
        peer.send(APPEARED, request.correlation, appeared(place))
    await wait_all_tasks_blocked()


def asked_from(peer):
    messages = [request.message for request in peer.log if request.command == READ_LOG]
    return [message.commit_position for message in messages if message.commit_position >= 0]


# --- pages, then live


async def test_written_between_the_last_page_and_the_confirmation():
    peer = Peer()
    async with open_to_each(peer) as conn, followed(conn.subscribe_all()) as consumer:
        await give_log(peer, 10)
        await give_log(peer)
        request = await confirm_log(peer, 30)
        await push_log(peer, request, 40, 50)
        await give_log(peer, 20, 30, 40)
        await push_log(peer, request, 60)
        assert consumer.seen == [10, 20, 30, 40, CaughtUp(), 50, 60]


async def test_transactions_lie_within_a_position():
    """Their events share a commit position; the prepare position says which."""
    peer = Peer()
    inside = [schema.ResolvedEvent(event=record(0), commit_position=50, prepare_position=at) for at in (10, 20, 30)]
    async with open_to_each(peer) as conn, followed(conn.subscribe_all(after=Position(50, 10))) as consumer:
        request = await peer.receive(READ_LOG)
        answer = log_page([], 50, 50)
        answer.events.extend(inside[:2])
        answer.next_prepare_position = 21
        peer.send(READ_LOG_COMPLETED, request.correlation, answer)
        await give_log(peer)
        request = await confirm_log(peer, 49)
        peer.send(APPEARED, request.correlation, schema.StreamEventAppeared(event=inside[1]))
        peer.send(APPEARED, request.correlation, schema.StreamEventAppeared(event=inside[2]))
        await wait_all_tasks_blocked()
        assert consumer.seen == [50, CaughtUp(), 50]


async def test_links_stay_links_unless_asked(conn):
    """With projections each event would come again through its links."""
    await append(conn, 1)
    await conn.append("links", NewEvent("$>", b"0@s"))
    async with conn.subscribe_all() as events:
        assert [(await anext(events)).type for _ in range(2)] == ["happened", "$>"]
    async with conn.subscribe_all(resolve_links=True) as events:
        seen = [await anext(events) for _ in range(2)]
        assert [event.type for event in seen] == ["happened", "happened"]
        assert seen[0].position < seen[1].position


# --- start positions


async def test_the_first_event_may_be_at_the_very_beginning():
    peer = Peer()
    async with open_to_each(peer) as conn, followed(conn.subscribe_all()) as consumer:
        await give_log(peer, 0, 10)
        assert consumer.seen == [0, 10]


async def test_what_was_said_goes_with_every_request():
    peer, ops = Peer(), Credentials("ops", "secret")
    async with open_to_each(peer) as conn:
        place = Position(7, 3, inclusive=True)
        events = conn.subscribe_all(after=place, resolve_links=True, require_master=True, page_size=5, credentials=ops)
        async with followed(events):
            asked = await give_log(peer, 10)
            await give_log(peer)
            await confirm_log(peer, 10)
    assert asked == schema.ReadAllEvents(
        commit_position=7, prepare_position=3, max_count=5, resolve_link_tos=True, require_master=True
    )
    requests = {request.command: request for request in peer.log}
    assert requests[SUBSCRIBE].message == schema.SubscribeToStream(event_stream_id="", resolve_link_tos=True)
    assert requests[READ_LOG].credentials == requests[SUBSCRIBE].credentials == ops


# --- records that pages show late or never


async def test_the_end_cannot_be_read_yet():
    """Servers confirm records before pages show them (docs/protocol.md, pitfall 32), so the read is retried."""
    peer = Peer()
    async with open_to_each(peer) as conn, followed(conn.subscribe_all()) as consumer:
        await give_log(peer, 10)
        await give_log(peer)
        request = await confirm_log(peer, 30)
        await push_log(peer, request, 40)
        for _ in range(5):
            await give_log(peer)
        assert 0 < trio.current_time() < 0.1
        await give_log(peer, 20, 30)
        assert consumer.seen == [10, 20, 30, CaughtUp(), 40]


def show_nothing(peer, request):
    asked = request.message
    peer.send(READ_LOG_COMPLETED, request.correlation, log_page([], asked.commit_position, asked.commit_position))


async def test_the_last_record_is_never_shown():
    """It goes live after a while, but reads pages again before it delivers the next pushed event."""
    peer = Peer()
    async with open_to_each(peer) as conn, followed(conn.subscribe_all()) as consumer:
        await give_log(peer, 10)
        await give_log(peer)
        peer.handlers[READ_LOG] = partial(show_nothing, peer)
        request = await confirm_log(peer, 30)
        await trio.sleep(PATIENCE + 0.3)
        assert consumer.seen == [10, CaughtUp()]
        assert len(asked_from(peer)) < 25
        del peer.handlers[READ_LOG]
        await push_log(peer, request, 40)
        assert consumer.seen == [10, CaughtUp()]
        # It was shown after all, too late.
        await give_log(peer, 30, 40)
        await push_log(peer, request, 50)
        assert consumer.seen == [10, CaughtUp(), 30, 40, 50]
    assert peer.commands().count(SUBSCRIBE) == 1


async def test_what_was_pushed_can_never_be_read():
    """It was withheld, for something might have been missing before it; after a while it is handed out."""
    peer = Peer()
    async with open_to_each(peer) as conn, followed(conn.subscribe_all()) as consumer:
        await give_log(peer, 10)
        await give_log(peer)
        peer.handlers[READ_LOG] = partial(show_nothing, peer)
        request = await confirm_log(peer, 30)
        await trio.sleep(PATIENCE + 0.3)
        await push_log(peer, request, 40, 50)
        await trio.sleep(PUSH_PATIENCE - 1)
        await push_log(peer, request, 60)
        assert consumer.seen == [10, CaughtUp()]
        await trio.sleep(2)
        assert consumer.seen == [10, CaughtUp(), 40, 50, 60]
        await push_log(peer, request, 70)
        assert consumer.seen == [10, CaughtUp(), 40, 50, 60, 70]


async def test_a_log_that_ends_with_what_is_no_event(conn, version):
    """An empty append leaves such a record."""
    await append(conn, 3)
    await conn.append("s", [])
    began = trio.current_time()
    async with conn.subscribe_all() as events:
        items = events.with_notices()
        assert await take(items, 4) == [*await places(conn), CaughtUp()]
        # Over gRPC the log ends with its last event, so there is nothing to wait for.
        wait = 0 if version == "26.1" else PATIENCE
        assert wait <= trio.current_time() - began < wait + 0.5
        for _ in range(5):
            await append(conn, 2)
            await conn.append("s", [])
        assert await take(items, 10) == (await places(conn))[3:]
        await assert_silent(items)
