"""Catch-up subscriptions to the log of all streams, which go by positions."""

import trio
from trio.testing import wait_all_tasks_blocked

from tests.support.answers import log_page, record
from tests.support.following import (
    APPEARED,
    NO_GAP,
    READ_LOG,
    READ_LOG_COMPLETED,
    SUBSCRIBE,
    StreamServer,
    append,
    assert_silent,
    followed,
    open_to_each,
    take,
)
from trio_extreme import CaughtUp, Credentials, NewEvent, Position
from trio_extreme.reading.catch_up import END_TIMEOUT, GAP_TIMEOUT
from trio_extreme.wire import schema


async def positions(conn):
    """Return the positions of all events."""
    return [event.position.commit async for event in conn.read_all()]


# --- pages, then live


async def test_events_between_the_last_page_and_the_confirmation_are_read(peer):
    async with open_to_each(peer) as conn, followed(conn.subscribe_all()) as consumer:
        await peer.send_log_page(10)
        await peer.send_log_page()
        await peer.confirm_log(30)
        await peer.push(40, 50)
        await peer.send_log_page(20, 30, 40)
        await peer.push(60)
        assert consumer.seen == [10, 20, 30, 40, CaughtUp(), 50, 60]


async def test_events_of_a_transaction_are_told_apart_by_their_prepare_position(peer):
    inside = [schema.ResolvedEvent(event=record(0), commit_position=50, prepare_position=at) for at in (10, 20, 30)]
    async with open_to_each(peer) as conn, followed(conn.subscribe_all(after=Position(50, 10))) as consumer:
        answer = log_page([], 50, 50)
        answer.events.extend(inside[:2])
        answer.next_prepare_position = 21
        await peer.answer_next(READ_LOG, READ_LOG_COMPLETED, answer)
        await peer.send_log_page()
        request = await peer.confirm_log(49)
        peer.send(APPEARED, request.correlation, schema.StreamEventAppeared(event=inside[1]))
        peer.send(APPEARED, request.correlation, schema.StreamEventAppeared(event=inside[2]))
        await wait_all_tasks_blocked()
        assert consumer.seen == [50, CaughtUp(), 50]


async def test_links_are_not_resolved_by_default(conn):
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


async def test_the_first_event_may_be_at_the_very_beginning(peer):
    async with open_to_each(peer) as conn, followed(conn.subscribe_all()) as consumer:
        await peer.send_log_page(0, 10)
        assert consumer.seen == [0, 10]


async def test_options_and_credentials_go_with_every_request(peer):
    ops = Credentials("ops", "secret")
    async with open_to_each(peer) as conn:
        position = Position(7, 3, inclusive=True)
        events = conn.subscribe_all(
            after=position, resolve_links=True, require_master=True, page_size=5, credentials=ops
        )
        async with followed(events):
            asked = await peer.send_log_page(10)
            await peer.send_log_page()
            await peer.confirm_log(10)
    assert asked == schema.ReadAllEvents(
        commit_position=7, prepare_position=3, max_count=5, resolve_link_tos=True, require_master=True
    )
    requests = {request.command: request for request in peer.log}
    assert requests[SUBSCRIBE].message == schema.SubscribeToStream(event_stream_id="", resolve_link_tos=True)
    assert requests[READ_LOG].credentials == requests[SUBSCRIBE].credentials == ops


# --- records that pages show late or never


async def test_the_read_is_retried_until_the_confirmed_position_is_readable(peer):
    """Servers confirm records before pages show them, so the read is retried.

    See docs/internals/protocol.md, pitfall 32.
    """
    async with open_to_each(peer) as conn, followed(conn.subscribe_all()) as consumer:
        await peer.send_log_page(10)
        await peer.send_log_page()
        await peer.confirm_log(30)
        await peer.push(40)
        for _ in range(5):
            await peer.send_log_page()
        assert 0 < trio.current_time() < 0.1
        await peer.send_log_page(20, 30)
        assert consumer.seen == [10, 20, 30, CaughtUp(), 40]


async def test_after_an_unreadable_last_record_pages_are_read_before_the_next_pushed_event(peer):
    async with open_to_each(peer) as conn, followed(conn.subscribe_all()) as consumer:
        await peer.send_log_page(10)
        await peer.send_log_page()
        peer.always(READ_LOG, READ_LOG_COMPLETED, log_page([], 15, 15))
        await peer.confirm_log(30)
        await trio.sleep(END_TIMEOUT + 0.3)
        assert consumer.seen == [10, CaughtUp()]
        assert len(peer.requests(READ_LOG)) < 25
        del peer.handlers[READ_LOG]
        await peer.push(40)
        assert consumer.seen == [10, CaughtUp()]
        # It was shown after all, too late.
        await peer.send_log_page(30, 40)
        await peer.push(50)
        assert consumer.seen == [10, CaughtUp(), 30, 40, 50]
    assert peer.commands().count(SUBSCRIBE) == 1


async def test_pushed_events_that_pages_never_reach_are_delivered_after_a_while(peer):
    async with open_to_each(peer) as conn, followed(conn.subscribe_all()) as consumer:
        await peer.send_log_page(10)
        await peer.send_log_page()
        peer.always(READ_LOG, READ_LOG_COMPLETED, log_page([], 15, 15))
        await peer.confirm_log(30)
        await trio.sleep(END_TIMEOUT + 0.3)
        await peer.push(40, 50)
        await trio.sleep(GAP_TIMEOUT - 1)
        await peer.push(60)
        assert consumer.seen == [10, CaughtUp()]
        await trio.sleep(2)
        assert consumer.seen == [10, CaughtUp(), 40, 50, 60]
        await peer.push(70)
        assert consumer.seen == [10, CaughtUp(), 40, 50, 60, 70]


async def test_events_behind_a_gap_are_not_delivered_for_the_next_server(peer):
    restored = StreamServer()
    restored.always(READ_LOG, READ_LOG_COMPLETED, log_page([], 15, 15))
    async with open_to_each(peer, restored) as conn, followed(conn.subscribe_all()) as consumer:
        await peer.send_log_page(10)
        await peer.send_log_page()
        peer.always(READ_LOG, READ_LOG_COMPLETED, log_page([], 15, 15))
        await peer.confirm_log(30)
        await trio.sleep(END_TIMEOUT + 0.3)
        await peer.push(40, 50)
        await peer.disconnect()
        await trio.sleep(2 * GAP_TIMEOUT)
    assert consumer.seen[:3] == [10, CaughtUp(), NO_GAP]
    assert consumer.numbers == [10]


async def test_it_catches_up_with_a_log_that_ends_with_an_empty_append(conn, version):
    await append(conn, 3)
    await conn.append("s", [])
    began = trio.current_time()
    async with conn.subscribe_all() as events:
        items = events.with_notices()
        assert await take(items, 4) == [*await positions(conn), CaughtUp()]
        # Over gRPC the log ends with its last event, so there is nothing to wait for.
        wait = 0 if version == "26.1" else END_TIMEOUT
        assert wait <= trio.current_time() - began < wait + 0.5
        for _ in range(5):
            await append(conn, 2)
            await conn.append("s", [])
        assert await take(items, 10) == (await positions(conn))[3:]
        await assert_silent(items)
