"""With `--server`, a test accepts that the server drops its subscription, as long as no event can be missing."""

import pytest
import trio

from tests.behaviours import test_catch_up
from tests.behaviours.consuming import assert_silent, take_items
from tests.support.helpers import new_events
from tests.support.server import unique, unique_names
from trio_extreme import CaughtUp, Reconnected

pytestmark = pytest.mark.parametrize("version", ["23.10", "26.1"])


@pytest.fixture
def dropping(node, conn, monkeypatch):
    """A connection whose server drops all subscriptions before each append."""
    append = type(conn).append

    async def drop_and_append(*arguments, **options):
        node.faults.kill_connections()
        await trio.sleep(0.001)
        return await append(*arguments, **options)

    monkeypatch.setattr(type(conn), "append", drop_and_append)
    return conn


async def test_the_tests_of_a_real_server_pass(dropping):
    with unique_names():
        await test_catch_up.test_stored_events_come_before_live_ones(dropping, 3, 2)
    with unique_names():
        await test_catch_up.test_a_missing_stream_is_reported_and_followed(dropping)


async def test_a_repeated_notice_about_the_end_is_accepted(dropping):
    with unique_names():
        await dropping.append(unique("people"), new_events(3))
        await test_catch_up.test_a_start_past_the_end_is_reported_and_waits(dropping, None)


async def test_a_possible_gap_is_not_accepted(dropping):
    await dropping.append("people", new_events(1))
    await dropping.update_metadata("people", max_count=1)
    with unique_names():
        async with dropping.subscribe_live("people") as events:
            await dropping.append("people", new_events(2))
            assert await take_items(events, 1) == [Reconnected(gap_possible=True)]


async def test_a_reconnect_is_not_accepted_from_the_embedded_node(dropping):
    async with dropping.subscribe("people") as events:
        assert (await take_items(events, 2))[-1] == CaughtUp()
        await dropping.append("others", new_events(1))
        with pytest.raises(pytest.fail.Exception, match="Reconnected"):
            await assert_silent(events)
