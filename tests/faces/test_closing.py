"""Calls that the end of a block cuts short say whether they may have changed something. Also through the faces."""

import pytest
from trio.testing import wait_all_tasks_blocked

from tests.support.helpers import new_events
from tests.support.peer import Call
from trio_extreme import OutcomeUnknown, open_admin, open_connection


async def test_an_append_is_in_doubt(node, nursery):
    async with open_connection(node.settings, connect=node.connect) as conn:
        node.faults.pause()
        call = Call(nursery, conn.append, "people", new_events(1))
        await wait_all_tasks_blocked()
    with pytest.raises(OutcomeUnknown):
        await call.value()


@pytest.mark.parametrize("version", ["4.1.1"])
async def test_a_change_of_an_admin_is_in_doubt(node, nursery):
    async with open_admin(node.settings, connect=node.connect) as admin:
        node.faults.pause()
        call = Call(nursery, admin.create_user, "jane", "secret")
        await wait_all_tasks_blocked()
    with pytest.raises(OutcomeUnknown):
        await call.value()
