"""The server is restored while a consumer works through its backlog, and holds pages that the original has sent."""

from contextlib import asynccontextmanager, suppress

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.listening import listen
from tests.support.restored_server import Servers
from trio_extreme import ALL, CheckpointError, Event, Filter, Reconnected, open_connection
from trio_extreme.embedded import open_node

pytestmark = [pytest.mark.usefixtures("autojump_clock"), pytest.mark.parametrize("version", ["5.0.11", "26.1"])]

BACKLOG = 12
RESTORED = 30


@asynccontextmanager
async def with_backlog(version, kept):
    """Yield servers whose logs share `kept` events, and the ids of the restored log, which has grown past the other."""
    async with (
        open_node(port=None, version=version) as original,
        open_node(port=None, version=version) as restored,
        open_connection(restored.settings, connect=restored.connect) as writer,
    ):
        servers = Servers(original, restored, writer)
        async with open_connection(original.settings, connect=servers.connect) as servers.conn:
            surviving = new_events(RESTORED)
            # One at a time, so that events have the same positions in both logs.
            for event in surviving:
                await writer.append("people", event)
            for event in [*surviving[:kept], *new_events(BACKLOG - kept)]:
                await servers.conn.append("people", event)
            yield servers, [event.id for event in surviving]


@pytest.mark.parametrize("kept", range(1, BACKLOG))
@pytest.mark.parametrize("source", [{}, {"stream": ALL, "filter": Filter.by_stream("people")}], ids=["stream", "log"])
async def test_a_listener_stops_or_handles_exactly_the_restored_log(version, source, kept):
    handled = []

    async def handle(event):
        handled.append(event.id)
        if len(handled) == kept:
            await trio.sleep(1)
            await servers.restore()

    async with with_backlog(version, kept) as (servers, surviving):
        try:
            with trio.move_on_after(100):
                await listen(servers.conn, handle, page_size=4, **source).run()
        except CheckpointError:
            assert set(handled) - set(surviving), "a false alarm"
        else:
            assert handled == surviving


@pytest.mark.parametrize("kept", range(1, BACKLOG))
async def test_no_event_of_the_original_follows_reconnected(version, kept):
    items = []
    async with (
        with_backlog(version, kept) as (servers, surviving),
        servers.conn.subscribe("people", page_size=4) as events,
    ):
        with trio.move_on_after(100), suppress(CheckpointError):
            async for item in events.with_notices():
                items.append(item)
                if len(items) == kept:
                    await trio.sleep(1)
                    await servers.restore()
    notice = items.index(Reconnected(gap_possible=False))
    before, later = ([item.id for item in part if isinstance(item, Event)] for part in (items[:notice], items[notice:]))
    assert later == ([] if set(before) - set(surviving) else surviving[len(before) :])
