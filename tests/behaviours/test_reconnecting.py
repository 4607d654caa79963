"""Connections that break, and how everything goes on: calls, catch-up subscriptions, live ones."""

import time
from contextlib import asynccontextmanager, suppress
from operator import methodcaller

import pytest
import trio
import trio.testing

from tests.behaviours.consuming import (
    assert_no_event,
    connected,
    next_item,
    next_number_in,
    read_numbers,
    take,
    take_items,
    take_items_until,
    take_until_caught_up,
    wait_until_lost,
)
from tests.support.answers import event_read
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.link import open_link
from tests.support.peer import ANONYMOUS, Call, Network, Peer, open_to
from tests.support.service_user import open_service_node
from trio_extreme import (
    ANY,
    NO_STREAM,
    CaughtUp,
    Closed,
    Connected,
    ConnectFailed,
    ConnectionLost,
    Lost,
    NewEvent,
    OperationTimedOut,
    OutcomeUnknown,
    Reconnected,
    Reconnecting,
    StreamDeleted,
    StreamMetadata,
    StreamMissing,
    WrongExpectedVersion,
    open_connection,
)
from trio_extreme.wire.commands import Command

SILENCE = ANONYMOUS.heartbeat_interval + ANONYMOUS.heartbeat_timeout
"""How long a dead server may stay unnoticed."""
NO_GAP = Reconnected(gap_possible=False)


# --- calls


@pytest.mark.service_user
async def test_pending_calls_continue_in_the_next_session(conn, node, nursery):
    await conn.append("people", new_events(1))
    node.faults.drop_reply(count=3)
    calls = [
        Call(nursery, conn.append, "people", NewEvent("happened"), expected=0),
        Call(nursery, conn.append, "places", NewEvent("happened")),
        Call(nursery, conn.read_event, "people", 0),
    ]
    await trio.testing.wait_all_tasks_blocked()
    # The node forgets recent event ids, so a repeated append writes again.
    node.faults.restart()
    numbered, unnumbered, read = [await call.value() for call in calls]
    assert (numbered.last, unnumbered.last, read.number) == (1, 0, 0)
    # The first attempts were carried out.
    assert await conn.last_number("people") == 1
    assert await conn.last_number("places") == 0
    assert_nothing_left(conn)


async def test_pending_calls_end_by_their_deadline(conn, node, nursery):
    event = NewEvent("happened")
    node.faults.drop_reply(Command.WRITE_EVENTS, kill=True)
    with node.faults.refuse():
        append = Call(nursery, conn.append, "people", event)
        await trio.testing.wait_all_tasks_blocked()
        read = Call(nursery, conn.read_event, "people", 0)
        errors = await append.error(), await read.error()
        assert trio.current_time() == 30
    assert [type(error) for error in errors] == [OutcomeUnknown, OperationTimedOut]
    assert errors[0].event_ids == (event.id,)
    assert_nothing_left(conn)


async def test_an_append_to_a_dead_server_ends_in_time(conn, node):
    event = NewEvent("happened")
    with node.faults.refuse():
        node.faults.half_open()
        with trio.move_on_after(1):
            await conn.append("people", event)
        assert trio.current_time() == 1
        with pytest.raises(OutcomeUnknown) as info:
            await conn.append("people", event)
        assert trio.current_time() == 1 + 30
    assert info.value.event_ids == (event.id,)


async def test_an_append_survives_a_half_open_connection(conn, node):
    node.faults.half_open()
    with trio.fail_after(SILENCE + 1):
        assert (await conn.append("people", new_events(1), expected=NO_STREAM)).last == 0
        assert (await conn.append("people", new_events(1))).last == 1


@pytest.mark.service_user
async def test_an_append_is_not_repeated_after_a_soft_delete(conn, node):
    """NO_STREAM also matches a soft-deleted stream, so it does not make a retry safe."""
    node.faults.drop_reply(Command.WRITE_EVENTS)
    with node.faults.delay(1):
        async with trio.open_nursery() as nursery:
            call = Call(nursery, conn.append, "people", new_events(1), expected=NO_STREAM)
            await trio.sleep(5)
            node.store.delete("people", ANY, hard=False)
            node.faults.restart()
            # Over gRPC the server still recognises it.
            with suppress(OutcomeUnknown):
                assert (await call.value()).last == 0
    assert len(node.store.records("people")) == 1


@asynccontextmanager
async def open_over_link(node):
    """Yield a connection and its link. If the link gets slow, the connection reconnects without it."""
    impatient = node.settings.replace(heartbeat_interval=0.1, heartbeat_timeout=0.1)

    def connect(host, port):
        return (node if link.round_trip else link).connect(host, port)

    async with open_link(node.connect) as link, open_connection(impatient, connect=connect) as conn:
        yield conn, link


async def erase(conn, stream):
    """Soft-delete a stream and scavenge it. Until then, servers recognise its events by their ids."""
    await conn.delete_stream(stream, expected=ANY)
    await conn.scavenge()


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_late_append_with_no_stream_is_written_only_after_a_soft_delete(node, is_deleted):
    async with open_over_link(node) as (conn, link):
        link.round_trip = 2
        assert (await conn.append("people", new_events(2), expected=NO_STREAM)).last == 1
        if is_deleted:
            await erase(conn, "people")
        await trio.sleep(1)
        assert await read_numbers(conn, "people") == ([2, 3] if is_deleted else [0, 1])


@pytest.mark.parametrize("version", ["4.1.1"])
@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_late_commit_with_no_stream_is_written_only_after_a_soft_delete(node, is_deleted):
    async with open_over_link(node) as (conn, link):
        async with conn.transaction("people", expected=NO_STREAM) as tx:
            await tx.write(new_events(2))
            link.round_trip = 2
        assert tx.result.last == 1
        if is_deleted:
            await erase(conn, "people")
        await trio.sleep(1)
        assert await read_numbers(conn, "people") == ([2, 3] if is_deleted else [0, 1])


async def test_an_append_is_found_before_an_older_transaction(autojump_clock):
    """Its events are older than the append but were committed after it, so the search must not stop at them."""
    ago = 600.0
    async with (
        open_service_node(port=None, now=lambda: time.time() - ago) as node,
        open_connection(node.settings, connect=node.connect) as conn,
        open_connection(node.settings, connect=node.connect) as other,
        trio.open_nursery() as nursery,
    ):
        async with other.transaction("people", expected=ANY) as tx:
            await tx.write(new_events(20))
            ago = 0.0
            node.faults.drop_reply(Command.WRITE_EVENTS, kill=True)
            node.faults.refuse(1)
            call = Call(nursery, conn.append, "people", new_events(1))
            await trio.testing.wait_all_tasks_blocked()
        node.faults.restart()
        assert (await call.value()).last == 0
        assert len(node.store.records("people")) == 21


async def test_a_retried_set_metadata_notices_other_writers(conn, node):
    """Only the last metadata is visible. If it has the number that ours would have, ours was not written."""
    await conn.set_metadata("people", StreamMetadata(max_count=3))
    for others, error in ((1, WrongExpectedVersion), (2, OutcomeUnknown)):
        last = await conn.last_number("$$people")
        node.faults.half_open()
        async with open_connection(node.settings, connect=node.connect) as other, trio.open_nursery() as nursery:
            # It leaves nothing to keep, so the first request is the write.
            metadata = StreamMetadata(max_count=4, acl=None, truncate_before=0)
            call = Call(nursery, conn.set_metadata, "people", metadata, expected=last)
            for _ in range(others):
                await other.set_metadata("people", StreamMetadata(max_count=5))
            assert isinstance(await call.error(), error)


async def test_a_failed_send_reconnects(autojump_clock):
    broken, whole = Peer(), Peer()
    whole.handlers[Command.READ_EVENT] = lambda request: whole.send(
        Command.READ_EVENT_COMPLETED, request.correlation, event_read(7)
    )
    async with open_connection(ANONYMOUS, connect=Network(broken, whole).connect) as conn:
        changes = conn.changes()
        assert isinstance(await next_item(changes), Connected)
        broken.break_sending()
        assert (await conn.read_event("s", 7)).number == 7
        change = await next_item(changes)
        assert isinstance(change, Lost)
        assert isinstance(change.reason, ConnectionLost)
        assert_nothing_left(conn)


@pytest.mark.parametrize("where", [1, 3, 4, 5, 21, 22, 30])
async def test_half_a_frame_does_not_survive(where, conn, node, three_events):
    node.faults.cut_inside_frame(where)
    assert (await conn.append("people", new_events(1))).last == 3
    assert await read_numbers(conn) == [0, 1, 2, 3]
    async with conn.subscribe("people") as events:
        assert await take_until_caught_up(events) == [0, 1, 2, 3]
        node.faults.cut_inside_frame(where)
        async with connected(node) as writer:
            await writer.append("people", new_events(1))
        assert await take(events, 1) == [4]
    assert conn.statistics().reconnects == 2


# --- silence


async def test_a_half_open_connection_is_noticed(conn, node):
    await trio.sleep(60)
    node.faults.half_open()
    assert isinstance(await wait_until_lost(conn), ConnectionLost)
    assert trio.current_time() <= 60 + SILENCE
    await conn.ping()


async def test_missing_heartbeats_end_the_session(conn, node):
    with node.faults.pause():
        await wait_until_lost(conn)
        assert trio.current_time() <= SILENCE
    await conn.ping()
    assert conn.statistics().reconnects == 1


async def test_a_short_silence_keeps_the_session(conn, node):
    node.faults.pause(SILENCE - 1)
    await trio.sleep(60)
    await conn.ping()
    assert conn.statistics().reconnects == 0


async def test_subscriptions_resume_after_the_machine_slept(conn, node, autojump_clock):
    """The server has closed the connection, and could not say so."""
    async with conn.subscribe("people") as events, conn.subscribe_live("people") as live:
        assert await take_items(events, 2) == [StreamMissing("people"), CaughtUp()]
        node.faults.half_open()
        autojump_clock.jump(8 * 3600)
        async with connected(node) as writer:
            await writer.append("people", new_events(3))
            with trio.fail_after(SILENCE + 1):
                assert await take(events, 3) == [0, 1, 2]
            await writer.append("people", new_events(1))
        assert await take(live, 4) == [0, 1, 2, 3]


async def test_a_blocked_event_loop_keeps_the_session(autojump_clock):
    """The server's data is waiting to be read."""
    peer = Peer(mute=[Command.HEARTBEAT_REQUEST])
    async with open_to(peer) as conn:
        # Repeated, because either the reader or the watch may run first.
        for _ in range(20):
            with trio.fail_after(SILENCE):
                asked = await peer.receive(Command.HEARTBEAT_REQUEST)
            peer.send(Command.HEARTBEAT_RESPONSE, asked.correlation)
            autojump_clock.jump(60)
            await conn.ping()
        assert conn.statistics().reconnects == 0


# --- subscriptions


@pytest.mark.slow
async def test_every_kind_of_subscription_resumes(conn, node):
    async with (
        conn.subscribe("people") as events,
        conn.subscribe_live("people") as live,
        conn.subscribe_all() as log,
        conn.subscribe_all_live() as live_log,
    ):
        await take_until_caught_up(events)
        for number in range(10):
            node.faults.kill_connections()
            assert (await conn.append("people", new_events(1))).last == number
            assert await take(events, 1) == await take(live, 1) == [number]
            assert await next_number_in(log, "people") == await next_number_in(live_log, "people") == number
    assert conn.statistics().reconnects == 10


@pytest.mark.parametrize("graceful", [False, True])
@pytest.mark.service_user
async def test_subscriptions_survive_a_long_outage(graceful, conn, node, three_events):
    async with conn.subscribe("people") as events, conn.subscribe_live("people") as live:
        assert await take_until_caught_up(events) == [0, 1, 2]
        node.faults.restart(down=600, graceful=graceful)
        # A graceful stop takes a tenth of a second.
        await trio.sleep(600.1 if graceful else 600)
        with trio.fail_after(ANONYMOUS.max_reconnect_delay):
            assert await take_items(live, 1) == [NO_GAP]
        await conn.append("people", new_events(3))
        assert await take_items(events, 5) == [NO_GAP, 3, 4, 5, CaughtUp()]
        assert await take_items(live, 3) == [3, 4, 5]


@pytest.mark.service_user
async def test_a_consumer_waits_while_the_server_is_down(conn, node):
    """Unlike a call, it has no deadline."""
    await conn.append("people", new_events(5))
    async with conn.subscribe("people", page_size=2) as events:
        assert await take(events, 1) == [0]
        node.faults.restart(down=90)
        assert await take(events, 4) == [1, 2, 3, 4]
        assert trio.current_time() >= 90


@pytest.mark.slow
async def test_resets_are_retried_with_backoff(node):
    """Like a load balancer without a server: the client retries with growing delays."""
    times = []

    async def connect(host, port):
        times.append(trio.current_time())
        if len(times) > 1 and trio.current_time() < 600:
            peer = Peer()
            peer.hang_up()
            return peer.stream
        return await node.connect(host, port)

    async with open_connection(node.settings, connect=connect) as conn, conn.subscribe("people") as events:
        await take_until_caught_up(events)
        node.faults.kill_connections()
        await trio.sleep(600)
        await conn.append("people", new_events(1))
        assert await take(events, 1) == [0]
    # Delays are drawn from up to five seconds.
    assert 120 < len(times) < 480


async def test_every_disconnect_is_reported(conn, node):
    changes = conn.changes()
    up = await next_item(changes)
    await conn.append("people", new_events(1))
    async with conn.subscribe_live("people") as events:
        for number in range(1, 5):
            node.faults.kill_connections()
            assert [type(await next_item(changes)) for _ in range(2)] == [Lost, Reconnecting]
            assert await next_item(changes) == up
            assert await take_items(events, 1) == [NO_GAP]
            await conn.append("people", new_events(1))
            assert await take_items(events, 1) == [number]


async def test_a_reconnect_is_not_logged_as_a_gap(conn, node, caplog):
    async with conn.subscribe_live("people") as events:
        for number in range(5):
            node.faults.kill_connections()
            await conn.append("people", new_events(1))
            assert await take(events, 1) == [number]
    assert "events may be missing" not in caplog.text


async def test_buffered_events_are_not_delivered_twice(conn, node):
    """Some in the consumer's hands, some in the mailbox, some never pushed."""
    async with conn.subscribe("people") as events:
        assert await take_until_caught_up(events) == []
        await conn.append("people", new_events(4))
        assert await take(events, 1) == [0]
        await conn.append("people", new_events(10))
        node.faults.kill_connections()
        async with connected(node) as writer:
            await writer.append("people", new_events(10))
            assert conn.statistics().reconnects == 0
        await conn.append("people", new_events(10))
        assert await take(events, 33) == list(range(1, 34))
        await assert_no_event(events)


@pytest.mark.parametrize("hard", [False, True])
async def test_a_deletion_while_offline_is_reported(hard, conn, node):
    async with conn.subscribe("people") as events, conn.subscribe_live("people") as live:
        await conn.append("people", new_events(2))
        assert await take_until_caught_up(events) == await take(live, 2) == [0, 1]
        node.faults.kill_connections()
        async with connected(node) as writer:
            await writer.delete_stream("people", expected=1, hard=hard)
            assert conn.statistics().reconnects == 0
        if hard:
            for each in (events, live):
                with pytest.raises(StreamDeleted):
                    await take(each, 1)
        else:
            # Over gRPC the server does not say that there was a stream, which is reported between these.
            no_gap, *_, missing, _ = await take_items_until(events, CaughtUp())
            assert (no_gap, missing) == (NO_GAP, StreamMissing("people"))
            await conn.append("people", new_events(2))
            assert await take(events, 2) == await take(live, 2) == [2, 3]


async def test_a_stream_recreated_while_offline_is_followed(conn, node):
    async with conn.subscribe("people") as events:
        await conn.append("people", new_events(2))
        assert await take_until_caught_up(events) == [0, 1]
        node.faults.kill_connections()
        async with connected(node) as writer:
            await writer.append("people", new_events(2))
            await writer.delete_stream("people", expected=3)
            await writer.append("people", new_events(2))
            assert conn.statistics().reconnects == 0
        assert await take_items(events, 4) == [NO_GAP, 4, 5, CaughtUp()]


async def test_all_calls_and_subscriptions_fail_after_the_last_attempt(node, nursery):
    async with connected(node, max_attempts=3) as conn:
        changes = conn.changes()
        async with conn.subscribe("people") as events, conn.subscribe_live("people") as live:
            waiting = [Call(nursery, anext, each) for each in (events, live)]
            await trio.testing.wait_all_tasks_blocked()
            with node.faults.refuse():
                node.faults.kill_connections()
                waiting += [Call(nursery, conn.ping)]
                errors = [await call.error() for call in waiting]
            # The server is back; this connection is not.
            errors += [await Call(nursery, late).error() for late in (conn.ping, live.__anext__, events.__anext__)]
        assert {type(error) for error in errors} == {ConnectFailed}
        assert {len(error.attempts) for error in errors} == {3}
        reported = [type(change) async for change in changes]
        assert reported == [Connected, Lost, Reconnecting, Reconnecting, Reconnecting, Closed]


# --- nothing is left


@pytest.mark.slow
async def test_no_task_is_left_by_a_reconnect(conn, node):
    tasks = []
    async with conn.subscribe("people") as events, conn.subscribe_live("people"):
        for number in range(20):
            await conn.append("people", new_events(1))
            assert await take(events, 1) == [number]
            await trio.testing.wait_all_tasks_blocked()
            tasks.append(trio.lowlevel.current_statistics().tasks_living)
            node.faults.kill_connections()
    assert max(tasks[10:]) <= max(tasks[:10])


@pytest.mark.parametrize(
    "fault",
    [methodcaller("kill_connections"), methodcaller("half_open"), methodcaller("pause"), methodcaller("restart", 60)],
)
async def test_leaving_is_quick(fault, node, nursery):
    """With waiting calls, unread events, and open subscriptions."""
    async with (
        open_connection(node.settings, connect=node.connect) as conn,
        conn.subscribe("people") as events,
        conn.subscribe_live("people"),
    ):
        await take_until_caught_up(events)
        await conn.append("people", new_events(1000))
        fault(node.faults)
        await trio.sleep(0.2)
        waiting = [Call(nursery, conn.append, "people", new_events(1)), Call(nursery, conn.read_event, "people", 0)]
        await trio.testing.wait_all_tasks_blocked()
        left = trio.current_time()
    assert trio.current_time() - left < 1
    await trio.testing.wait_all_tasks_blocked()
    assert all(call.done for call in waiting)
    assert_nothing_left(conn)


@pytest.mark.service_user
async def test_leaving_after_a_restart_does_not_wait(node):
    async with (
        open_connection(node.settings, connect=node.connect) as conn,
        conn.subscribe("people") as events,
        conn.subscribe_live("people"),
    ):
        await take_until_caught_up(events)
        node.faults.restart()
        await conn.ping()
        left = trio.current_time()
    assert trio.current_time() == left
    assert_nothing_left(conn)


async def test_an_append_with_a_duplicate_id_survives_a_lost_answer(conn, node):
    node.faults.drop_reply(Command.WRITE_EVENTS, kill=True)
    written = await conn.append("people", new_events(1) * 2)
    assert (written.first, written.last) == (0, 1)
    assert await conn.last_number("people") == 1


@pytest.mark.service_user
async def test_an_append_that_was_only_refused_times_out_without_doubt(conn, node):
    async def stop_between_two_attempts():
        await trio.sleep(1.1)
        node.faults.kill()

    node.faults.not_ready()
    sent = conn.statistics().frames_sent
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop_between_two_attempts)
        with pytest.raises(OperationTimedOut):
            await conn.append("people", new_events(1))
    assert conn.statistics().frames_sent > sent + 1
