"""Calls that the end of a block cuts short say whether they may have changed something. Also through the bridge."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.support.helpers import new_events
from tests.support.peer import Call
from trio_extreme import ConnectionClosed, OutcomeUnknown, open_admin, open_connection


async def test_an_append_is_in_doubt(node, nursery):
    async with open_connection(node.settings, connect=node.connect) as conn:
        node.faults.pause()
        call = Call(nursery, conn.append, "people", new_events(1))
        await wait_all_tasks_blocked()
    with pytest.raises(OutcomeUnknown):
        await call.value()


@pytest.mark.parametrize("version", ["26.1"])
async def test_a_stored_append_that_waits_for_its_retry_is_in_doubt(node, nursery):
    events = new_events(1)
    async with open_connection(node.settings, connect=node.connect) as conn:
        node.faults.drop_reply()
        call = Call(nursery, conn.append, "people", events)
        await trio.sleep(0.7)
        assert await conn.last_number("people") == 0
        node.faults.reset_call("Streams/BatchAppend")
        await wait_all_tasks_blocked()
    with pytest.raises(OutcomeUnknown) as caught:
        await call.value()
    assert list(caught.value.event_ids) == [events[0].id]


async def test_a_refused_append_that_waits_for_its_retry_is_not_in_doubt(node, nursery):
    async with open_connection(node.settings, connect=node.connect) as conn:
        node.faults.not_ready()
        call = Call(nursery, conn.append, "people", new_events(1))
        await wait_all_tasks_blocked()
    with pytest.raises(ConnectionClosed):
        await call.value()


@pytest.mark.parametrize("version", ["4.1.1"])
async def test_a_change_of_an_admin_is_in_doubt(node, nursery):
    async with open_admin(node.settings, connect=node.connect) as admin:
        # The first call checks the web port before it sends anything.
        await admin.users()
        node.faults.pause()
        call = Call(nursery, admin.create_user, "jane", "secret")
        await wait_all_tasks_blocked()
    with pytest.raises(OutcomeUnknown):
        await call.value()
