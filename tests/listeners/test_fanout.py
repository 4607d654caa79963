"""`FanoutListener`, which gets new events and has no checkpoint."""

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.listening import Seen, running
from trio_extreme import (
    ALL,
    ANY,
    STOP,
    CheckpointBeyondEnd,
    FanoutListener,
    StreamDeleted,
    open_connection,
)


async def test_cancelling_at_any_step_leaves_nothing(conn, cancel_at_each_step):
    async def scenario():
        seen = Seen()
        async with running(FanoutListener(conn, "people", seen)):
            await conn.append("people", new_events(1))
            await seen.wait_for(1)

    assert await cancel_at_each_step(scenario, of_all=True) > 10


async def test_a_slow_listener_handles_every_event(node, caplog):
    seen, gaps = Seen(seconds=lambda event: 1), []

    async def gap():
        gaps.append(len(seen.checkpoints))

    settings = node.settings.replace(buffer_events=5)
    async with open_connection(settings, connect=node.connect) as conn:
        async with running(FanoutListener(conn, "people", seen, gap=gap)):
            for event in new_events(20):
                await conn.append("people", event)
            await trio.sleep(30)
            assert (gaps, seen.checkpoints) == ([], list(range(20)))
        assert "events may be missing" not in caplog.text


async def test_handler_errors_and_stream_deleted_are_raised(conn, seen):
    seen.errors = {0: [CheckpointBeyondEnd("of the handler", 1, 0)]}
    with pytest.RaisesGroup(pytest.RaisesExc(CheckpointBeyondEnd, match="of the handler")):
        async with trio.open_nursery() as nursery:
            await nursery.start(FanoutListener(conn, "people", seen).run)
            await conn.append("people", new_events(1))
    await conn.delete_stream("people", expected=ANY, hard=True)
    with pytest.raises(StreamDeleted):
        await FanoutListener(conn, "people", seen).run()


async def test_stop_ends_a_listener_to_the_log(conn, seen):
    async def handle(event):
        await seen(event)
        return STOP

    listener = FanoutListener(conn, ALL, handle)
    async with trio.open_nursery() as nursery:
        await nursery.start(listener.run)
        written = await conn.append("other", new_events(3))
    (position,) = seen.checkpoints
    assert position <= written.position
    assert (listener.handled, repr(listener)) == (0, "<FanoutListener to '$all': stopped, 0 events handled>")
