"""An idle connection wakes only the tasks that watch its server."""

import pytest
import trio

from trio_extreme import NewEvent, OperationTimedOut, open_connection
from trio_extreme.embedded import open_node

pytestmark = [pytest.mark.usefixtures("autojump_clock"), pytest.mark.parametrize("version", ["4.1.1", "26.1"])]


class Steps(trio.abc.Instrument):
    def __init__(self):
        self.names = set()

    def before_task_step(self, task):
        self.names.add(task.name.rpartition(".")[2])


async def test_no_task_looks_after_requests_while_there_are_none(version):
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        trio.lowlevel.add_instrument(busy := Steps())
        await conn.append("people", NewEvent("Born"))
        await trio.sleep(10)
        trio.lowlevel.add_instrument(idle := Steps())
        await trio.sleep(60)
        for instrument in busy, idle:
            trio.lowlevel.remove_instrument(instrument)
    timers = {"sweep", "_close_idle_calls"} if node.settings.grpc else {"sweep"}
    assert timers <= busy.names
    assert not timers & idle.names


async def test_the_first_request_after_a_long_rest_has_its_deadline(version):
    async with open_node(port=None, version=version) as node:
        settings = node.settings.replace(operation_timeout=0.5)
        async with open_connection(settings, connect=node.connect) as conn:
            await trio.sleep(60)
            node.faults.answer_late(5)
            began = trio.current_time()
            with pytest.raises(OperationTimedOut):
                await conn.last_number("people")
            assert trio.current_time() - began == pytest.approx(0.5, abs=0.1)
