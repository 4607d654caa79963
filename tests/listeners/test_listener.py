"""The methods of a listener: `run`, `status`, `reached` and `patch`."""

from unittest.mock import Mock

import pytest
import trio
import trio.testing

from tests.sessions.steps import GRPC, TCP, always_both_protocols
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, run_for, running
from tests.support.server import unique
from trio_extreme import (
    ALL,
    ANY,
    AccessDenied,
    FanoutListener,
    Filter,
    ListenerState,
    ListenerStatus,
    Position,
    SubscriptionDropped,
    WriteResult,
    open_connection,
)


async def test_access_denied_is_raised_before_the_listener_has_started(node):
    async with open_connection(node.settings.replace(username="", password=""), connect=node.connect) as conn:
        for listener in (listen(conn, Seen(), ALL), FanoutListener(conn, ALL, Seen())):
            with pytest.raises(AccessDenied):
                await listener.run(task_status=Mock(started=pytest.fail))


@pytest.mark.server
async def test_caught_up_on_an_empty_stream_comes_before_what_is_appended_after_the_start(conn):
    calls = []

    async def handle(event):
        calls.append(event.stream)

    async def caught_up():
        calls.append("caught up")

    # It depends on the order in which Trio runs the tasks.
    streams = [unique(f"new-{number}") for number in range(12)]
    for stream in streams:
        listener = listen(conn, handle, stream, caught_up=caught_up)
        async with trio.open_nursery() as nursery:
            await nursery.start(listener.run)
            await listener.reached(await conn.append(stream, new_events(1)))
            nursery.cancel_scope.cancel()
    assert calls == [call for stream in streams for call in ("caught up", stream)]


@pytest.mark.parametrize("concurrency", [1, 3])
async def test_caught_up_is_called_each_time_the_stored_events_are_handled(conn, node, concurrency):
    seen, calls = Seen(seconds=lambda event: 1), []

    async def caught_up():
        calls.append(sorted(seen.checkpoints))

    await conn.append("people", new_events(2))
    async with running(listen(conn, seen, caught_up=caught_up, concurrency=concurrency)):
        await trio.sleep(5)
        await conn.append("people", new_events(1))
        await trio.sleep(5)
        assert calls == [[0, 1]]
        node.faults.kill_connections()
        await trio.sleep(20)
        assert calls == [[0, 1], [0, 1, 2]]


@always_both_protocols
async def test_status_reports_state_lag_and_rate(conn):
    seen = Seen(seconds=lambda event: 1)
    listener = listen(conn, seen)
    assert listener.status == ListenerStatus(ListenerState.STOPPED, None, None, None, None, None, 0, 0)
    assert repr(listener) == "<Listener 'people': stopped, at None>"
    await conn.append("people", new_events(20))
    async with running(listener):
        await trio.sleep(5.5)
        status = listener.status
        assert (status.state, status.place, status.end, status.lag_events) == (ListenerState.CATCHING_UP, 4, 19, 15)
        assert 0 <= status.lag_seconds < 60
        await seen.wait_for(20)
        await trio.testing.wait_all_tasks_blocked()
        status = listener.status
        assert (status.state, status.place, status.lag_events, status.lag_seconds) == (ListenerState.LIVE, 19, 0, 0)
        assert status.handled == 20
        for _ in range(5):
            await conn.append("people", new_events(1))
            await trio.sleep(2)
        assert listener.status.per_second == pytest.approx(0.5, abs=0.2)
        await trio.sleep(60)
        assert listener.status.per_second == 0


async def test_status_reports_the_lag_in_the_log(conn):
    seen = Seen(seconds=lambda event: 1)
    listener = listen(conn, seen, ALL, start=await conn.head())
    async with running(listener):
        await trio.sleep(5)
        written = await conn.append("people", new_events(5))
        await trio.sleep(2.5)
        assert (listener.status.end, listener.status.lag_events) == (None, 3)
        await trio.sleep(10)
        assert (listener.status.end, listener.status.lag_events) == (written.position, 0)


async def test_reached_waits_for_the_handler_or_raises_when_the_listener_ends(conn):
    seen = Seen(seconds=lambda event: 1)
    listener = listen(conn, seen)
    async with trio.open_nursery() as nursery:
        # It need not run yet.
        nursery.start_soon(listener.reached, 1)
        await trio.testing.wait_all_tasks_blocked()
        async with running(listener):
            written = await conn.append("people", new_events(3))
            await listener.reached(written)
            assert seen.checkpoints == [0, 1, 2]
            await listener.reached(written)
            with pytest.raises(trio.TooSlowError), trio.fail_after(5):
                await listener.reached(3)
            await listener.pause()
            nursery.start_soon(wait_until_dropped, listener)
            await trio.testing.wait_all_tasks_blocked()
    with pytest.raises(SubscriptionDropped, match="'people' ended before it had handled 9"):
        await listener.reached(9)


async def wait_until_dropped(listener):
    with pytest.raises(SubscriptionDropped):
        await listener.reached(WriteResult(3, 3, None))


@pytest.mark.parametrize("start", [0, 3])
@pytest.mark.server
async def test_reached_returns_for_events_before_the_start(conn, start, store):
    written = await conn.append(unique("people"), new_events(3))
    if not start:
        await store.store(unique("people"), "2@" + unique("people"))
    listener = listen(conn, Seen(), checkpoints=store, start=start)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_for, listener)
        # Before the checkpoint is loaded.
        with trio.fail_after(5):
            await listener.reached(written)


@pytest.mark.parametrize("filter", [None, Filter.by_stream("order-")])
async def test_reached_returns_for_positions_without_a_matching_event(conn, filter):
    """The end of the log, and an event that the filter leaves out, in a log to which nothing more is written."""
    seen = Seen(seconds=lambda event: 1)
    await conn.append("order-1", new_events(3))
    listener = listen(conn, seen, ALL, filter=filter)
    async with running(listener):
        with trio.fail_after(20):
            await listener.reached(await conn.head())
            assert len(seen.checkpoints) >= 3
            noise = await conn.append("noise", new_events(1))
            await listener.reached(noise)
            # `reached` still waits for events that the listener handles.
            order = await conn.append("order-1", new_events(2))
            await listener.reached(await conn.head())
        assert seen.checkpoints[-1] == order.position
        with pytest.raises(trio.TooSlowError), trio.fail_after(20):
            await listener.reached(Position(10**9, 10**9))


@pytest.mark.parametrize(("version", "is_deleted"), [(TCP, True), (TCP, False), (GRPC, False)])
async def test_reached_returns_for_deleted_events(conn, is_deleted):
    """Over gRPC, servers do not report where a deleted stream ended, so only truncated events count there."""
    written = await conn.append("people", new_events(3))
    if is_deleted:
        await conn.delete_stream("people", expected=ANY)
    else:
        await conn.update_metadata("people", truncate_before=9)
    listener = listen(conn, Seen())
    async with running(listener):
        with trio.fail_after(20):
            await listener.reached(written)
            await listener.reached(await conn.append("new", []))
        with pytest.raises(trio.TooSlowError), trio.fail_after(20):
            await listener.reached(3)


@pytest.mark.parametrize("concurrency", [1, 2])
@pytest.mark.server
async def test_a_handler_cannot_call_pause_or_patch(conn, concurrency):
    async def handle(event):
        with pytest.raises(RuntimeError, match=r"pause\(\) waits until the handler has returned"):
            await listener.pause()
        with pytest.raises(RuntimeError, match=r"patch\(\) waits"):
            await listener.patch(Seen())
        listener.resume()
        raise KeyError

    await conn.append(unique("people"), new_events(1))
    listener = listen(conn, handle, concurrency=concurrency)
    with pytest.raises(KeyError):
        await listener.run()


async def test_a_patch_needs_a_running_listener_without_another_patch(conn):
    listener = listen(conn, Seen())
    with pytest.raises(trio.BusyResourceError, match="does not run; start it first"):
        await listener.patch(Seen())
    async with running(listener) as nursery:
        # Nothing was handled yet.
        assert await listener.patch(Seen()) is None
        await listener.reached(await conn.append("people", new_events(1)))
        nursery.start_soon(listener.patch, Seen(seconds=lambda event: 100))
        await trio.sleep(1)
        with pytest.raises(trio.BusyResourceError, match="is being patched; one at a time"):
            await listener.patch(Seen())
        # A pause during the patch outlasts it.
        assert await listener.pause() == 0
        await trio.sleep(200)
        assert listener.status.state is ListenerState.PAUSED


@pytest.mark.server
async def test_a_patch_never_passes_the_checkpoint(conn):
    """The event at its checkpoint is gone, and later ones exist."""
    seen, again = Seen(), Seen()
    await conn.append(unique("people"), new_events(3))
    listener = listen(conn, seen)
    async with running(listener):
        await listener.reached(2)
        await listener.pause()
        await conn.append(unique("people"), new_events(3))
        await conn.update_metadata(unique("people"), truncate_before=3)
        assert await listener.patch(again) == 2
        assert again.checkpoints == []
        await conn.delete_stream(unique("people"), expected=ANY)
        assert await listener.patch(again) == 2
        assert again.checkpoints == []
