"""Catch-up subscriptions with a checkpoint past the server's end, after a reset or on a lagging replica."""

import logging

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.support.answers import NotHandled, log_page, not_handled, page
from tests.support.following import (
    NO_GAP,
    READ_BACK,
    READ_BACK_COMPLETED,
    READ_LOG,
    READ_LOG_COMPLETED,
    SUBSCRIBE,
    StreamServer,
    append,
    followed,
    open_to_each,
    take,
)
from trio_extreme import (
    AheadOfServer,
    CaughtUp,
    CheckpointBeyondEnd,
    Credentials,
    Position,
    open_connection,
)
from trio_extreme.embedded import open_node
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command


def warnings(caplog):
    return [
        entry.getMessage()
        for entry in caplog.records
        if "waits for a server that has the checkpoint" in entry.getMessage()
    ]


async def send_end(peer, last, *, of_master=None):
    """Answer a read with the end of the stream, and then the probe of the master, which is returned.

    If it confirms the end, it is probed again, because the first answer may have come during an election.
    """
    await peer.send_page(following=last + 1, end=True)
    probes = 2 if of_master is None else 1
    last = last if of_master is None else of_master
    for _ in range(probes):
        probe = await peer.answer_next(READ_BACK, READ_BACK_COMPLETED, page([last], -1, end=True, last=last))
    return probe


# --- streams


async def test_a_checkpoint_past_the_end_is_waited_for_until_events_would_be_skipped(caplog, peer):
    ops = Credentials("ops", "secret")
    async with (
        open_to_each(peer) as conn,
        followed(conn.subscribe("s", after=9, on_ahead="wait", credentials=ops)) as consumer,
    ):
        asked = await send_end(peer, 1)
        assert asked.credentials == ops
        assert asked.message == schema.ReadStreamEvents(
            event_stream_id="s", from_event_number=-1, max_count=1, resolve_link_tos=False, require_master=True
        )
        await peer.confirm(1)
        assert consumer.seen == [AheadOfServer(9, 1), CaughtUp()]
        await peer.push(2, 3, 4, 5, 6, 7, 8, 9)
        await peer.push(10, 11)
        assert consumer.seen == [AheadOfServer(9, 1), CaughtUp()]
        assert isinstance(consumer.error, CheckpointBeyondEnd)
    [warning] = warnings(caplog)
    assert "stream 's'" in warning
    assert "9" in warning
    assert [entry.levelno for entry in caplog.records] == [logging.WARNING]


@pytest.mark.parametrize("on_ahead", ["wait", "raise"])
async def test_a_lagging_replica_is_ruled_out_by_asking_the_master_once(on_ahead, caplog, peer):
    async with open_to_each(peer) as conn, followed(conn.subscribe("s", after=9, on_ahead=on_ahead)) as consumer:
        await send_end(peer, 1, of_master=9)
        await peer.confirm(1)
        await peer.push(2, 3)
        await peer.push(12)
        await peer.send_page(following=4, end=True, last=3)
        await peer.send_page(10, 11, 12, end=True)
        assert consumer.seen == [CaughtUp(), 10, 11, 12]
        assert [request.message.from_event_number for request in peer.requests(READ_BACK)].count(-1) == 1
    assert warnings(caplog) == []


@pytest.mark.parametrize(
    ("command", "answer"),
    [
        (Command.NOT_HANDLED, not_handled(NotHandled.NotMaster)),
        (Command.NOT_HANDLED, not_handled(NotHandled.IsReadOnly)),
        (READ_BACK_COMPLETED, schema.ReadStreamEventsCompleted(result=5)),
    ],
)
async def test_nothing_is_reported_if_the_master_cannot_be_asked(command, answer, peer):
    peer.always(READ_BACK, command, answer)
    async with open_to_each(peer) as conn, followed(conn.subscribe("s", after=9)) as consumer:
        await peer.send_page(following=2, end=True, last=1)
        await peer.confirm(1)
        assert consumer.seen == [CaughtUp()]


async def test_it_is_reported_once_in_each_session(caplog):
    peers = [StreamServer() for _ in range(3)]
    async with open_to_each(*peers) as conn, followed(conn.subscribe("s", after=9, on_ahead="wait")) as consumer:
        for peer in peers:
            await send_end(peer, 1)
            await peer.confirm(1)
            peer.hang_up()
        ahead = AheadOfServer(9, 1)
        assert consumer.seen == [ahead, CaughtUp(), NO_GAP, ahead, CaughtUp(), NO_GAP, ahead, CaughtUp()]
    assert len(warnings(caplog)) == 3


async def test_the_check_is_repeated_after_lost_sessions():
    peers = [StreamServer() for _ in range(6)]
    for peer in peers:
        peer.serve(1, then=(10,))
        peer.handlers[READ_BACK] = lambda request, peer=peer: peer.hang_up()
    async with open_to_each(*peers) as conn, followed(conn.subscribe("s", after=9, on_ahead="wait")) as consumer:
        peers[5].always(READ_BACK, READ_BACK_COMPLETED, page([1], -1, end=True, last=1))
        await trio.sleep(10)
        assert consumer.seen[-2:] == [AheadOfServer(9, 1), CaughtUp()]


async def test_the_end_is_checked_in_a_session_that_begins_with_the_confirmation(peer, second):
    async with open_to_each(peer, second) as conn, followed(conn.subscribe("s", after=9, on_ahead="wait")) as consumer:
        await peer.send_page(end=True)
        await peer.receive(SUBSCRIBE)
        peer.hang_up()
        await second.confirm(1)
        await send_end(second, 1)
        assert consumer.seen == [NO_GAP, AheadOfServer(9, 1), CaughtUp()]


async def test_a_page_prefetched_in_an_earlier_session_does_not_count_as_the_check(peer, second):
    async with open_to_each(peer, second) as conn, followed(conn.subscribe("s", on_ahead="wait"), pace=1) as consumer:
        await peer.send_page(0, 1, 2)
        await peer.send_page(end=True)
        peer.hang_up()
        await trio.sleep(5)
        await send_end(second, 0)
        await second.confirm(0)
        await trio.sleep(5)
        assert consumer.seen == [0, 1, 2, NO_GAP, AheadOfServer(2, 0), CaughtUp()]


# --- the log


async def test_a_position_past_the_end_of_the_log_is_waited_for_until_events_would_be_skipped(caplog, peer):
    position = Position(900, 900)
    async with open_to_each(peer) as conn, followed(conn.subscribe_all(after=position, on_ahead="wait")) as consumer:
        await peer.send_log_page()
        asked = (await peer.answer_next(READ_LOG, READ_LOG_COMPLETED, log_page([], 300, 300))).message
        assert (asked.commit_position, asked.prepare_position, asked.require_master) == (-1, -1, True)
        assert (asked.max_count, asked.resolve_link_tos) == (1, False)
        await peer.answer_next(READ_LOG, READ_LOG_COMPLETED, log_page([], 300, 300))
        await peer.confirm_log(250)
        assert consumer.seen == [AheadOfServer(position, Position(300, 300)), CaughtUp()]
        await peer.push(300, 900, 910)
        assert (consumer.numbers, type(consumer.error)) == ([], CheckpointBeyondEnd)
    assert len(warnings(caplog)) == 1


async def test_the_head_of_the_log_is_not_past_its_end(conn):
    await append(conn, 3)
    async with conn.subscribe_all(after=await conn.head()) as events:
        assert await take(events.with_notices(), 1) == [CaughtUp()]


# --- another store at the same address


async def test_a_reset_of_the_store_raises():
    is_reset = False

    async def connect(host, port):
        return await (new if is_reset else old).connect(host, port)

    async with (
        open_node(port=None) as old,
        open_node(port=None) as new,
        open_connection(old.settings, connect=connect) as conn,
    ):
        await append(conn, 3)
        async with followed(conn.subscribe("s")) as consumer, followed(conn.subscribe_all()) as of_log:
            await wait_all_tasks_blocked()
            last = Position(of_log.numbers[-1], of_log.numbers[-1])
            is_reset = True
            old.faults.kill_connections()
            await trio.sleep(1)
            head = await conn.head()
            assert (consumer.seen[3:], of_log.notices) == ([CaughtUp(), NO_GAP], [CaughtUp(), NO_GAP])
            assert (consumer.error.ours, consumer.error.servers_last) == (2, None)
            assert (of_log.error.ours, of_log.error.servers_last) == (last, Position(head.commit, head.prepare))


async def test_truncation_past_the_end_is_not_reported(conn, node):
    """The next page begins at `$tb`, which must not be mistaken for our checkpoint."""
    await append(conn, 3)
    await conn.update_metadata("s", truncate_before=100)
    async with followed(conn.subscribe("s")) as consumer:
        await trio.sleep(1)
        node.faults.kill_connections()
        await trio.sleep(1)
        assert consumer.error is None
        assert consumer.notices == [CaughtUp(), NO_GAP, CaughtUp()]
