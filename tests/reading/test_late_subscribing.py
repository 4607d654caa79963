"""A catch-up subscription subscribes on the server only when its consumer has come to the end of the stored events."""

import pytest
import trio

from tests.support.helpers import new_events
from trio_extreme import CaughtUp
from trio_extreme.reading.catch_up import CatchUpSubscription

pytestmark = [pytest.mark.usefixtures("autojump_clock"), pytest.mark.versions("4.1.1", "26.1")]


async def test_it_subscribes_when_the_consumer_learns_that_it_has_caught_up(conn, monkeypatch):
    opened, original = [], CatchUpSubscription._subscribe
    monkeypatch.setattr(CatchUpSubscription, "_subscribe", lambda *args: opened.append(args) or original(*args))
    await conn.append("people", new_events(2))
    async with conn.subscribe("people") as events:
        items = events.with_notices()
        assert [(await anext(items)).number for _ in range(2)] == [0, 1]
        await trio.sleep(1)
        assert not opened
        assert await anext(items) == CaughtUp()
        await trio.sleep(1)
        assert len(opened) == 1
