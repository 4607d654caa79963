"""A cancelled listener does not blame an event for the error with which its interrupted handler has cleaned up."""

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.listening import Seen, run_for
from trio_extreme import (
    START,
    GroupListener,
    NakAction,
    Park,
    PersistentSettings,
    Skip,
)

pytestmark = pytest.mark.versions("4.1.1", "26.1")


async def fail_in_cleanup(*_):
    try:
        await trio.sleep_forever()
    finally:
        raise OSError("cannot roll back")


@pytest.mark.parametrize("on_error", [*NakAction, Park(), Park("bad"), Skip(), None], ids=repr)
async def test_the_group_redelivers_the_event(conn, on_error):
    await conn.append("jobs", new_events(1))
    await conn.create_persistent("jobs", "g", PersistentSettings(start_from=START, max_retry_count=0))
    await run_for(GroupListener(conn, "jobs", "g", fail_in_cleanup, on_error=on_error))
    seen = Seen()
    await run_for(GroupListener(conn, "jobs", "g", seen))
    assert seen.checkpoints == [0]
    assert await conn.last_number("bad") is None
