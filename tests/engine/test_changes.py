"""The changes of a connection: each watcher gets them from the present state to the end, at its own pace."""

import pytest
import trio
import trio.testing

from tests.support.lost import settle
from trio_extreme.engine.changes import KEPT, Changes
from trio_extreme.errors import ConnectionClosed, ConnectionLost
from trio_extreme.model.notices import Closed, Connected, Lost, Reconnecting

pytestmark = pytest.mark.usefixtures("autojump_clock")

CONNECTED = Connected("h", 1113)
LOST = Lost(ConnectionLost("gone"))
CLOSED = Closed(ConnectionClosed("left"))
REASON = LOST.reason


class Watcher:
    """A task that watches to the end, and what it saw."""

    def __init__(self, nursery, changes):
        self.seen = []
        self.ended = False
        nursery.start_soon(self._watch, changes)

    async def _watch(self, changes):
        async for change in changes:
            self.seen.append(change)
        self.ended = True


def connected(*more):
    changes = Changes()
    for change in (CONNECTED, *more):
        changes.note(change)
    return changes


async def test_it_begins_with_the_present_state_and_ends_after_closed(nursery):
    changes = connected(LOST, Reconnecting(1, 0.5, REASON))
    watcher = Watcher(nursery, changes.watch())
    await settle()
    assert watcher.seen == [Reconnecting(1, 0.5, REASON)]
    changes.note(CONNECTED)
    await settle()
    assert watcher.seen == [Reconnecting(1, 0.5, REASON), CONNECTED]
    changes.note(CLOSED)
    await settle()
    assert watcher.seen == [Reconnecting(1, 0.5, REASON), CONNECTED, CLOSED]
    assert watcher.ended


async def test_who_watches_after_the_end_is_told_so():
    watching = connected(CLOSED, LOST).watch()
    assert [change async for change in watching] == [CLOSED]
    assert [change async for change in watching] == []
    with pytest.raises(StopAsyncIteration):
        await anext(watching)


async def test_each_goes_its_own_way():
    changes = connected()
    first = changes.watch()
    assert await anext(first) == CONNECTED
    changes.note(LOST)
    second = changes.watch()
    changes.note(CLOSED)
    assert [change async for change in second] == [LOST, CLOSED]
    assert [change async for change in first] == [LOST, CLOSED]


async def test_two_tasks_at_one_iterator_share_what_comes(nursery):
    changes = connected()
    watching = changes.watch()
    await anext(watching)
    watchers = [Watcher(nursery, watching) for _ in range(2)]
    await settle()
    for attempt in range(10):
        changes.note(Reconnecting(attempt, 0, REASON))
        await settle()
    assert sorted(change.attempt for watcher in watchers for change in watcher.seen) == list(range(10))
    changes.note(CLOSED)
    await settle()
    assert all(watcher.ended for watcher in watchers)


async def test_who_is_far_behind_misses_the_oldest():
    changes = connected()
    watching = changes.watch()
    for attempt in range(3 * KEPT):
        changes.note(Reconnecting(attempt, 0, REASON))
    changes.note(CLOSED)
    seen = [change async for change in watching]
    assert seen == [*(Reconnecting(attempt, 0, REASON) for attempt in range(2 * KEPT + 1, 3 * KEPT)), CLOSED]
    assert len(seen) == KEPT


async def test_cancelling_loses_none():
    changes = connected()
    watching = changes.watch()
    seen = []
    for _ in range(3):
        with trio.move_on_after(1):
            while True:
                seen.append(await anext(watching))
        with trio.CancelScope() as scope:
            scope.cancel()
            seen.append(await anext(watching))
        changes.note(LOST)
        changes.note(CONNECTED)
    seen += [await anext(watching) for _ in range(2)]
    assert seen == [CONNECTED, *[LOST, CONNECTED] * 3]


async def test_each_step_is_a_checkpoint():
    watching = connected(CLOSED).watch()
    with trio.testing.assert_checkpoints():
        await anext(watching)
    with trio.testing.assert_checkpoints(), pytest.raises(StopAsyncIteration):
        await anext(watching)
