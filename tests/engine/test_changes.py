"""The changes of a connection: each watcher gets them from the present state to the end, at its own pace."""

import pytest
import trio
import trio.testing

from tests.engine.scripting import SOON, finish
from tests.support.lost import lose, open_over, settle
from tests.support.peer import Call
from trio_extreme.engine.changes import KEPT, Changes
from trio_extreme.errors import ConnectionClosed, ConnectionLost
from trio_extreme.model.notices import Closed, Connected, Lost, Reconnecting

pytestmark = pytest.mark.usefixtures("autojump_clock")

CONNECTED = Connected("h", 1113)
LOST = Lost(ConnectionLost("gone"))
CLOSED = Closed(ConnectionClosed("left"))
REASON = LOST.reason


async def collect(changes):
    return [change async for change in changes]


def connected(*more):
    changes = Changes()
    for change in (CONNECTED, *more):
        changes.note(change)
    return changes


async def test_closed_is_the_last_change():
    watching = connected(CLOSED, LOST).watch()
    assert await collect(watching) == [CLOSED]
    assert await collect(watching) == []


async def test_each_iterator_starts_with_the_present_state():
    changes = connected()
    first = changes.watch()
    assert await anext(first) == CONNECTED
    changes.note(LOST)
    second = changes.watch()
    changes.note(CLOSED)
    assert await collect(second) == [LOST, CLOSED]
    assert await collect(first) == [LOST, CLOSED]


async def test_two_tasks_share_an_iterator_and_both_end(nursery):
    changes = connected()
    watching = changes.watch()
    await anext(watching)
    watchers = [Call(nursery, collect, watching) for _ in range(2)]
    await settle()
    for attempt in range(10):
        changes.note(Reconnecting(attempt, 0, REASON))
        await settle()
    changes.note(CLOSED)
    with trio.fail_after(1):
        one, other = await finish(*watchers)
    assert sorted(change.attempt for change in one + other if change is not CLOSED) == list(range(10))


async def test_slow_iterator_misses_the_oldest_changes():
    changes = connected()
    watching = changes.watch()
    for attempt in range(3 * KEPT):
        changes.note(Reconnecting(attempt, 0, REASON))
    changes.note(CLOSED)
    seen = await collect(watching)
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


async def test_is_connected_follows_the_session(peer, second):
    async with open_over(peer, second, settings=SOON) as conn:
        assert conn.is_connected
        await lose(peer)
        assert not conn.is_connected
        await conn.ping()
        assert conn.is_connected
    assert not conn.is_connected
