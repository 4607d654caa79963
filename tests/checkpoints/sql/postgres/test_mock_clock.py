"""A clock that jumps passes the answers of PostgreSQL, so the store names it as the cause."""

from math import inf

import pytest
import trio
from trio.testing import MockClock

from trio_extreme import START, Listener, NewEvent, PostgresCheckpoints, open_connection
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.postgres


async def handle(event, db):
    await db.execute("SELECT pg_sleep(0.1)")


async def listen(dsn):
    """Return whether two listeners of one store have handled an event."""
    store = PostgresCheckpoints(dsn)
    async with open_node(port=None) as node, open_connection(node.settings, connect=node.connect) as conn:
        written = await conn.append("sales", NewEvent("Sold"))
        for name in "first", "second":
            listener = Listener(conn, "sales", handle, checkpoints=store, name=name, start=START)
            with trio.move_on_after(60) as scope:
                async with trio.open_nursery() as nursery:
                    await nursery.start(listener.run)
                    await listener.reached(written)
                    nursery.cancel_scope.cancel()
    return not scope.cancelled_caught


def test_the_first_warning_and_no_other_names_a_clock_that_jumps(dsn, caplog):
    trio.run(listen, dsn, clock=MockClock(autojump_threshold=0))
    assert [index for index, text in enumerate(caplog.messages) if "autojump_clock" in text] == [0]
    assert "upgrade" not in caplog.text


@pytest.mark.parametrize("is_mock", [False, True])
def test_a_clock_that_does_not_jump_works_without_a_warning(dsn, caplog, is_mock):
    assert trio.run(listen, dsn, clock=MockClock(rate=1, autojump_threshold=inf) if is_mock else None)
    assert caplog.messages == []
