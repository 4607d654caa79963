"""Each method is cancelled at each of its checkpoints, and at each step of any other task.

Afterwards the next request gets its own answer, no correlation id is in use, and the server keeps nothing for us.
"""

from itertools import count

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.sessions import actions
from tests.sessions.actions import ACTIONS
from tests.sessions.scenario import client_tasks
from tests.sessions.steps import GRPC, TCP, cancelled_at
from tests.support.cancelling import TOO_MANY, cancel_at_each_step, check_all_quiet, check_own_answer, fill
from trio_extreme import NewEvent, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.grpc.leaving import PROXY_LAG

pytestmark = pytest.mark.slow

OTHERS = 16


TYPICAL = [
    actions.append,
    actions.transaction,
    actions.read_ahead,
    actions.read_filtered,
    actions.subscribe_live,
    actions.subscribe,
    actions.consume,
]


def each_action(*, tcp, grpc=()):
    """Run a test with each action over both protocols: with these by default, and with the others in the long run."""
    cases = [
        pytest.param(version, action, marks=() if action in usual else pytest.mark.long)
        for version, usual in ((TCP, tcp), (GRPC, grpc))
        for action in ACTIONS
        if version == TCP or action not in (actions.transaction, actions.continue_transaction)
    ]
    return pytest.mark.parametrize(("version", "action"), cases)


@each_action(tcp=ACTIONS, grpc=[actions.append, actions.read_event, actions.subscribe_live, actions.consume_batches])
async def test_a_cancelled_call_leaves_nothing(conn, action):
    await fill(conn)
    tasks = client_tasks()
    assert await cancel_at_each_step(conn, action, check_all_quiet) > 3
    # Over gRPC, a consumer's call stays for a moment after its last ack.
    await trio.sleep(PROXY_LAG + 0.01)
    assert client_tasks() == tasks


@each_action(tcp=TYPICAL)
async def test_a_call_cancelled_during_a_reconnect_leaves_nothing(node, conn, action):
    """It waits for the next session, to which nothing is sent for a caller that has gone."""

    async def lose_connection():
        node.faults.kill_connections()
        await wait_all_tasks_blocked()

    await fill(conn)
    tasks = client_tasks()
    assert await cancel_at_each_step(conn, action, check_all_quiet, lose_connection) > 3
    await trio.sleep(PROXY_LAG + 0.01)
    assert client_tasks() == tasks


@each_action(tcp=TYPICAL)
@pytest.mark.parametrize("max_in_flight", [5000, 4])
async def test_a_cancelled_call_does_not_disturb_other_tasks(
    version, action, max_in_flight, autojump_clock, monkeypatch
):
    """With the lower limit, most requests wait in the limiter."""
    # The other tasks never sleep, so the clock stands still, and a leaving consumer would stay for ever.
    monkeypatch.setattr("trio_extreme.grpc.leaving.PROXY_LAG", 0)
    async with open_node(port=None, version=version) as node:
        settings = node.settings.replace(max_in_flight=max_in_flight)
        async with open_connection(settings, connect=node.connect) as conn:
            await cancel_beside_others(conn, action)


async def cancel_beside_others(conn, action):
    await fill(conn)
    tasks = client_tasks()
    async with trio.open_nursery() as nursery:
        others = [Other(conn, number) for number in range(OTHERS)]
        for other in others:
            nursery.start_soon(other.run)
        steps = await cancel_at_each_step(conn, action, check_own_answer)
        for other in others:
            other.stopping = True
    assert steps > 1
    # They had their turns, and their own answers.
    assert min(other.done for other in others) >= 1
    await check_all_quiet(conn)
    assert client_tasks() == tasks


class Other:
    """A task that appends and reads back, and checks that it gets its own answers."""

    def __init__(self, conn, number):
        self._conn = conn
        self._stream = f"other-{number}"
        self.done = 0
        self.stopping = False

    async def run(self):
        while not self.stopping:
            data = f"{self._stream} {self.done}".encode()
            written = await self._conn.append(self._stream, NewEvent("t", data))
            assert written.last == self.done
            event = await self._conn.read_event(self._stream, self.done)
            assert event.data == data
            self.done += 1


async def whole_session(node):
    async with open_connection(node.settings, connect=node.connect) as conn, conn.subscribe_live("live") as events:
        await conn.append("live", NewEvent("t"))
        await anext(events)


@pytest.mark.parametrize("of_all", [False, True])
async def test_a_cancelled_connection_leaves_nothing(version, *, of_all, autojump_clock):
    """Nothing is left within a second, whether it was opening, open or closing."""
    async with open_node(port=None, version=version) as node:
        for step in count(1):
            assert step < TOO_MANY
            started = trio.current_time()
            with cancelled_at(step, of_all=of_all) as cancelled:
                await whole_session(node)
            assert trio.current_time() - started < 1
            assert client_tasks() == [], step
            await wait_all_tasks_blocked()
            assert repr(node).endswith(" 0 connections>"), step
            if not cancelled.reached:
                break
        assert step > 5
        # The node still works.
        await whole_session(node)


@pytest.mark.parametrize("of_all", [False, True])
async def test_a_cancelled_node_leaves_nothing(version, *, of_all, autojump_clock):
    """The node is part of users' tests, which are cancelled too."""
    for step in count(1):
        assert step < TOO_MANY
        with cancelled_at(step, of_all=of_all) as cancelled:
            async with open_node(port=None, version=version) as node:
                await whole_session(node)
        await wait_all_tasks_blocked()
        if not cancelled.reached:
            break


async def test_a_request_cancelled_in_the_outbox_is_never_sent(conn):
    # Trio runs the caller and the writer in random order.
    for _ in range(20):
        with trio.CancelScope() as scope:
            scope.cancel()
            await conn.append("never", NewEvent("t"))
        assert scope.cancelled_caught
    assert await conn.last_number("never") is None
