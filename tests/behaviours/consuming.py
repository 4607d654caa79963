"""Short ways to write what a consumer receives."""

from contextlib import asynccontextmanager
from functools import partial
from weakref import WeakKeyDictionary

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.support.helpers import assert_nothing_left, new_events
from tests.support.server import is_real, unique
from trio_extreme import AheadOfServer, CaughtUp, Event, FellBehind, Lost, Reconnected, open_connection

TIMEOUT = 100
"""Seconds to wait for the next event."""


@asynccontextmanager
async def connected(node, **changes):
    """A connection with other settings, of which nothing may be left."""
    async with open_connection(node.settings.replace(**changes), connect=node.connect) as conn:
        yield conn
        assert_nothing_left(conn)


async def next_item(items):
    """Return the next item, or fail after a timeout."""
    with trio.fail_after(TIMEOUT):
        return await anext(items)


async def take(events, count):
    """The numbers of the next events."""
    return [(await next_item(events)).number for _ in range(count)]


async def take_slowly(events, count, seconds):
    """The numbers of the next events, by a consumer that takes its time over each."""
    numbers = []
    for _ in range(count):
        numbers += await take(events, 1)
        await trio.sleep(seconds)
    return numbers


async def take_user_streams(events, count):
    """The streams of the next events of the log that are not the server's own."""
    streams = []
    while len(streams) < count:
        stream = (await next_item(events)).stream
        streams += [] if stream.startswith("$") else [stream]
    return streams


async def next_number_in(events, stream):
    """The number of the next event of this stream in the log."""
    while (event := await next_item(events)).stream != stream:
        pass
    return event.number


class ReconnectFilter:
    """Hides a subscription's reconnects without a gap, and the notices that it repeats after them."""

    def __init__(self):
        self._reported = set()
        self._repeatable = set()

    def hides(self, item):
        if item == Reconnected(gap_possible=False):
            self._repeatable = set(self._reported)
            return True
        kind = type(item)
        if kind in self._repeatable:
            self._repeatable.remove(kind)
            return True
        if kind in (CaughtUp, AheadOfServer):
            self._reported.add(kind)
        elif kind is FellBehind:
            self._reported.discard(CaughtUp)
        return False


_filters = WeakKeyDictionary()


async def next_with_notices(events, *, reconnects=False):
    """Return the next event or notice. A real server may drop a subscription at any time, as in a large append."""
    notices = events.with_notices()
    item = await anext(notices)
    if is_real() and not reconnects:
        while _filters.setdefault(events, ReconnectFilter()).hides(item):
            item = await anext(notices)
    return item


async def take_items(events, count, *, reconnects=False):
    """Return the next events, by number, and the notices between them: this many in all.

    On a real server, a reconnect without a gap is left out, unless the test is about `reconnects`.
    """
    items = []
    for _ in range(count):
        with trio.fail_after(TIMEOUT):
            items.append(await next_with_notices(events, reconnects=reconnects))
    return [item.number if isinstance(item, Event) else item for item in items]


async def take_items_until(events, last):
    """Like `take_items`, up to and including this item."""
    received = []
    while not received or received[-1] != last:
        received += await take_items(events, 1)
    return received


async def take_until_caught_up(events):
    """The numbers of all events there are."""
    return [number for number in await take_items_until(events, CaughtUp()) if isinstance(number, int)]


async def assert_silent(events, seconds=10):
    """Neither an event nor a notice comes."""
    await _assert_nothing_from(partial(next_with_notices, events), seconds)


async def assert_no_event(events, seconds=10):
    await _assert_nothing_from(partial(anext, events), seconds)


async def _assert_nothing_from(receive, seconds):
    with trio.move_on_after(min(seconds, 1) if is_real() else seconds):
        pytest.fail(f"{await receive()} was not expected")


async def read_numbers(conn, stream="people", **options):
    return [event.number async for event in conn.read_stream(unique(stream), **options)]


async def write_singly(conn, count, *, pause=0.0, stream="people"):
    """Append this many events, one at a time."""
    for event in new_events(count):
        await conn.append(unique(stream), event)
        await trio.sleep(pause)


async def disconnect_every(seconds, node):
    """Cut all connections again and again."""
    while True:
        await trio.sleep(seconds)
        node.faults.kill_connections()


async def wait_until_lost(conn):
    """Wait for a lost connection, and return the reason."""
    changes = conn.changes()
    while not isinstance(change := await next_item(changes), Lost):
        pass
    return change.reason


async def assert_server_pushes_nothing(conn, stream="people"):
    """Check that the server has no subscriber to this stream."""
    # Earlier data must arrive first. Over gRPC, a ping can overtake it.
    await conn.ping()
    if is_real():
        await trio.sleep(0.5)
    await wait_all_tasks_blocked()
    before = conn.statistics()
    await conn.append(unique(stream), new_events(5))
    now = conn.statistics()
    # The answer to the append, and no event. On the real clock, a heartbeat can arrive too.
    assert is_real() or now.frames_received == before.frames_received + 1
    assert now.stray_frames == before.stray_frames
