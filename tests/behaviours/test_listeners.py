"""Listeners: checkpoints, pauses, patches, and fan-out."""

import pytest
import trio
import trio.testing

from tests.behaviours.consuming import assert_server_pushes_nothing, wait_until_lost
from tests.support.checkpoint_texts import without_id
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.listening import Seen, listen, running
from tests.support.server import unique
from trio_extreme import (
    ALL,
    END,
    FanoutListener,
    InvalidArgument,
    Listener,
    ListenerState,
    MemoryCheckpoints,
    SqliteCheckpoints,
)
from trio_extreme.messages import Command


@pytest.fixture
def store():
    return MemoryCheckpoints()


@pytest.fixture
def seen():
    return Seen()


@pytest.mark.parametrize("seconds", [0, 5.001])
@pytest.mark.server
async def test_stored_and_new_events_are_handled_and_checkpointed(conn, store, seconds):
    seen = Seen(seconds=lambda event: seconds if event.number == 0 else 0)
    await conn.append(unique("people"), new_events(2))
    async with running(listen(conn, seen, checkpoints=store, page_size=2)):
        assert await seen.wait_for(2) == [0, 1]
        await trio.testing.wait_all_tasks_blocked()
        assert without_id(await store.load(unique("people"))) == "1@" + unique("people")
        await conn.append(unique("people"), new_events(1))
        assert await seen.wait_for(3) == [0, 1, 2]
    assert without_id(await store.load(unique("people"))) == "2@" + unique("people")
    assert_nothing_left(conn)
    await assert_server_pushes_nothing(conn)


@pytest.mark.server
async def test_a_paused_listener_resumes_at_the_next_event(conn, store, seen):
    await conn.append(unique("people"), new_events(2))
    listener = listen(conn, seen, checkpoints=store)
    async with running(listener):
        await seen.wait_for(2)
        assert await listener.pause() == 1
        await conn.append(unique("people"), new_events(1))
        await trio.sleep(10)
        assert (seen.checkpoints, listener.status.state) == ([0, 1], ListenerState.PAUSED)
        listener.resume()
        assert await seen.wait_for(3) == [0, 1, 2]
        assert await listener.pause() == 2
        assert without_id(await store.load(unique("people"))) == "2@" + unique("people")


@pytest.mark.server
async def test_a_listener_pauses_although_the_call_is_cancelled(conn):
    seen = Seen(seconds=lambda event: 5)
    await conn.append(unique("people"), new_events(2))
    listener = listen(conn, seen)
    async with running(listener):
        await trio.sleep(1)
        with pytest.raises(trio.TooSlowError), trio.fail_after(1):
            await listener.pause()
        await trio.sleep(10)
        assert (seen.checkpoints, listener.status.state) == ([0], ListenerState.PAUSED)


@pytest.mark.server
async def test_a_listener_can_start_paused(conn, seen):
    await conn.append(unique("people"), new_events(2))
    listener = listen(conn, seen, paused=True)
    async with running(listener):
        await trio.sleep(10)
        assert seen.checkpoints == []
        assert await listener.pause() is None
        listener.resume()
        assert await seen.wait_for(2) == [0, 1]


@pytest.mark.server
async def test_a_listener_starts_after_its_checkpoint(conn, store, seen, three_events):
    await store.store(unique("people"), "0@" + unique("people"))
    async with running(listen(conn, seen, checkpoints=store)):
        assert await seen.wait_for(2) == [1, 2]
        await conn.append(unique("people"), new_events(1))
        assert await seen.wait_for(3) == [1, 2, 3]


@pytest.mark.server
async def test_start_at_the_end_handles_only_new_events(conn, store, seen):
    await conn.append(unique("people"), new_events(2))
    async with running(listen(conn, seen, checkpoints=store, start=END)):
        await trio.sleep(1)
        assert seen.checkpoints == []
        await conn.append(unique("people"), new_events(1))
        assert await seen.wait_for(1) == [2]
    assert without_id(await store.load(unique("people"))) == "2@" + unique("people")


@pytest.mark.server
async def test_start_at_the_end_is_stored_at_once(conn, store, seen):
    """END is the end at the first run: events between two runs are handled, also in a stream that was missing."""
    await conn.append(unique("people"), new_events(2))
    for stream in (unique("people"), unique("missing")):
        async with running(listen(conn, seen, stream, checkpoints=store, start=END)):
            pass
        await conn.append(stream, new_events(2))
        async with running(listen(conn, seen, stream, checkpoints=store, start=END)):
            await seen.wait_for(2 if stream == unique("people") else 4)
    assert seen.checkpoints == [2, 3, 0, 1]


@pytest.mark.server
async def test_a_patch_replays_old_events_to_another_handler(conn, store, seen):
    again = Seen(seconds=lambda event: 1)
    await conn.append(unique("people"), new_events(2))
    listener = listen(conn, seen, checkpoints=store)
    async with running(listener) as nursery:
        await seen.wait_for(2)
        nursery.start_soon(conn.append, unique("people"), new_events(1))
        assert await listener.patch(again) == 1
        assert again.checkpoints == [0, 1]
        assert await seen.wait_for(3) == [0, 1, 2]
        assert await listener.patch(again, first=2) == 2
        assert again.checkpoints == [0, 1, 2]
        # The listener continues with its own handler.
        await conn.append(unique("people"), new_events(1))
        assert await seen.wait_for(4) == [0, 1, 2, 3]
        assert again.checkpoints == [0, 1, 2]


@pytest.mark.slow
async def test_a_patch_that_fails_is_cancelled_or_stops_leaves_the_listener_as_it_was(conn, store, seen, three_events):
    listener = listen(conn, seen, checkpoints=store)
    async with running(listener):
        await seen.wait_for(3)
        failing, stopping, slow = Seen(), Seen(stop_at=1), Seen(seconds=lambda event: 60)
        failing.errors = {1: [KeyError()]}
        with pytest.raises(KeyError):
            await listener.patch(failing)
        assert await listener.patch(stopping) == 2
        with trio.move_on_after(90) as scope:
            await listener.patch(slow)
        assert scope.cancelled_caught
        assert failing.checkpoints == stopping.checkpoints == slow.checkpoints == [0]
        await trio.testing.wait_all_tasks_blocked()
        assert without_id(await store.load("people")) == "2@people"
        await conn.append("people", new_events(1))
        assert await seen.wait_for(4) == [0, 1, 2, 3]
        assert listener.status.state is ListenerState.LIVE


@pytest.mark.server
async def test_stop_ends_the_listener_and_its_event_is_redelivered(conn, store):
    """Events from the same page are not handled either."""
    seen = Seen(stop_at=3)
    await conn.append(unique("people"), new_events(10))
    listener = listen(conn, seen, checkpoints=store)
    await listener.run()
    assert (seen.checkpoints, without_id(await store.load(unique("people")))) == ([0, 1, 2], "2@" + unique("people"))
    assert listener.status.state is ListenerState.STOPPED
    assert_nothing_left(conn)
    seen.stop_at = 5
    await listener.run()
    assert seen.checkpoints == [0, 1, 2, 3, 4]
    await conn.append(unique("people"), new_events(1))
    await trio.sleep(1)
    assert seen.checkpoints == [0, 1, 2, 3, 4]


@pytest.mark.server
async def test_pause_and_resume_are_idempotent_and_run_is_exclusive(conn, seen):
    await conn.append(unique("people"), new_events(1))
    listener = listen(conn, seen)
    assert await listener.pause() is None
    listener.resume()
    async with running(listener):
        await seen.wait_for(1)
        with pytest.raises(trio.BusyResourceError, match=f"'{unique('people')}' runs already"):
            await listener.run()
        for _ in range(2):
            assert await listener.pause() == 0
        for _ in range(2):
            listener.resume()
        await conn.append(unique("people"), new_events(1))
        assert await seen.wait_for(2) == [0, 1]
    for _ in range(2):
        assert await listener.pause() == 1
        listener.resume()
    await conn.append(unique("people"), new_events(1))
    async with running(listener):
        assert await seen.wait_for(3) == [0, 1, 2]


async def test_a_listener_survives_a_long_outage(conn, node, seen):
    async with running(listen(conn, seen)):
        node.faults.restart(down=100)
        await wait_until_lost(conn)
        await trio.sleep(120)
        await conn.append("people", new_events(2))
        assert await seen.wait_for(2) == [0, 1]


# --- listeners without checkpoints


@pytest.mark.server
async def test_fanout_handles_only_events_written_while_it_runs(conn, three_events, seen):
    listener = FanoutListener(conn, unique("people"), seen)
    async with running(listener):
        await conn.append(unique("people"), new_events(1))
        await seen.wait_for(1)
    await conn.append(unique("people"), new_events(1))
    async with running(listener):
        await conn.append(unique("people"), new_events(1))
        assert await seen.wait_for(2) == [3, 5]
        with pytest.raises(trio.BusyResourceError):
            await listener.run()
    assert_nothing_left(conn)


async def test_fanout_survives_a_disconnect(conn, node, caplog, seen):
    gaps = []

    async def gap():
        gaps.append(len(seen.checkpoints))

    async with running(FanoutListener(conn, "people", seen, gap=gap)):
        await conn.append("people", new_events(1))
        await seen.wait_for(1)
        node.faults.kill_connections()
        await wait_until_lost(conn)
        await conn.ping()
        await trio.sleep(1)
        await conn.append("people", new_events(1))
        assert await seen.wait_for(2) == [0, 1]
    assert gaps == []
    assert "events may be missing" not in caplog.text


async def test_fanout_is_started_once_it_is_subscribed(conn, node, seen):
    """It waits for the server's confirmation without a timeout."""
    with node.faults.delay(1):
        async with running(FanoutListener(conn, "people", seen)):
            assert trio.current_time() >= 1
            await conn.append("people", new_events(1))
            assert await seen.wait_for(1) == [0]


async def test_an_append_whose_answer_was_lost_is_reached(node, conn):
    handled = []

    async def handle(event):
        await trio.sleep(5)
        handled.append(event.stream)

    listener = Listener(conn, ALL, handle, checkpoints=MemoryCheckpoints())
    async with running(listener):
        node.faults.drop_reply(Command.WRITE_EVENTS, kill=True)
        written = await conn.append("people", new_events(1))
        assert written.position is None
        await listener.reached(written)
        assert "people" in handled


async def test_a_handler_that_does_not_fit_its_store_is_refused_at_once(conn, tmp_path):
    async def plain(event): ...
    async def with_db(event, db): ...

    with pytest.raises(InvalidArgument, match=r"must take \(event, db\)"):
        Listener(conn, "people", plain, checkpoints=SqliteCheckpoints(tmp_path / "db"))
    with pytest.raises(InvalidArgument, match=r"must take \(event\)"):
        Listener(conn, "people", with_db, checkpoints=MemoryCheckpoints())
