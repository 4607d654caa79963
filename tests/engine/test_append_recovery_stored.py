"""An append whose answer is lost is stored once, also on a node that has forgotten its event ids in a restart."""

import pytest
import trio

from tests.engine.scripting import WRITE, start
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.service_user import ADMIN, open_service_node
from trio_extreme import NewEvent, OutcomeUnknown, StreamMetadata, WrongExpectedVersion, open_connection
from trio_extreme.client.connection import open_engine
from trio_extreme.client.transports import transport_for
from trio_extreme.engine.engine import Engine

pytestmark = pytest.mark.versions("23.10", "26.1", ids=["tcp", "grpc"])

FIRST_PAGE = 8
"""Events that a search reads at first."""


@pytest.fixture
async def conn(node):
    async with open_connection(node.settings, connect=node.connect) as opened:
        yield opened
        assert_nothing_left(opened)


async def append_without_an_answer(nursery, node, conn, name):
    node.faults.drop_reply(WRITE)
    return await start(nursery, conn.append, "s", NewEvent(name))


@pytest.mark.service_user
async def test_two_lost_appends_are_found_with_many_events_between_them(nursery, node, conn):
    await conn.append("s", new_events(1))
    first = await append_without_an_answer(nursery, node, conn, "first")
    await conn.append("s", new_events(200))
    second = await append_without_an_answer(nursery, node, conn, "second")
    node.faults.restart()
    assert [(await call.value()).last for call in (first, second)] == [1, 202]
    assert await conn.last_number("s") == 202


@pytest.mark.service_user
async def test_a_lost_append_is_found_after_a_restore_to_a_shorter_stream(nursery, node, version):
    serving = node

    async def connect(host, port):
        return await serving.connect(host, port)

    async with (
        open_service_node(port=None, version=version) as restored,
        open_connection(restored.settings, connect=restored.connect) as other,
        open_connection(node.settings, connect=connect) as conn,
    ):
        await conn.append("s", new_events(50))
        await other.append("s", new_events(1))
        node.faults.kill()
        await trio.sleep(0.1)
        # It waits for the next session, so the connection does not forget the stream as an idle one.
        lost = await append_without_an_answer(nursery, restored, conn, "lost")
        serving = restored
        async with other.subscribe("s", after=0) as events:
            assert (await anext(events)).type == "lost"
        await other.append("s", new_events(20))
        restored.faults.restart()
        assert (await lost.value()).last == 1
        assert await conn.last_number("s") == 21
        assert_nothing_left(conn)


@pytest.mark.service_user
async def test_a_lost_append_is_found_in_a_stream_that_is_shorter_than_its_metadata(nursery, node, conn):
    async with open_connection(node.settings, connect=node.connect) as other:
        for _ in range(3):
            await conn.set_metadata("s", StreamMetadata(), credentials=ADMIN)
        lost = await append_without_an_answer(nursery, node, conn, "lost")
        await other.append("s", new_events(FIRST_PAGE))
    node.faults.restart()
    assert (await lost.value()).last == 0
    assert await conn.last_number("s") == FIRST_PAGE


async def test_a_lost_append_is_found_although_the_machine_slept_before_the_next(nursery, version, autojump_clock):
    """The events between them are so much older than the second append that its search could stop there."""
    time_of_day = 1_700_000_000.0
    async with open_service_node(port=None, version=version, now=lambda: time_of_day) as node:
        engine = Engine(node.settings, node.connect, transport_for(node.settings), now=lambda: time_of_day)
        async with open_engine(engine) as conn, open_connection(node.settings, connect=node.connect) as other:
            first = await append_without_an_answer(nursery, node, conn, "first")
            await other.append("s", new_events(600))
            time_of_day += 3600
            second = await append_without_an_answer(nursery, node, conn, "second")
            node.faults.restart()
            assert [(await call.value()).last for call in (first, second)] == [0, 601]
            assert_nothing_left(conn)


async def test_a_search_that_waits_for_a_node_that_is_not_ready_goes_on_in_the_next_session(nursery, node, conn):
    lost = await append_without_an_answer(nursery, node, conn, "lost")
    with node.faults.not_ready():
        await trio.sleep(node.settings.attempt_timeout + 0.1)
        node.faults.kill_connections()
    assert (await lost.value()).last == 0


@pytest.mark.parametrize("copy_at", [0, 3], ids=["earlier", "later"])
async def test_a_refused_append_is_not_taken_for_another_with_the_same_ids(node, conn, copy_at):
    locked = NewEvent("Locked")
    for number in range(4):
        await conn.append("s", locked if number == copy_at else NewEvent("Other"), expected=number - 1)
    node.faults.drop_reply(WRITE, kill=True)
    with pytest.raises((WrongExpectedVersion, OutcomeUnknown)):
        await conn.append("s", locked, expected=1)
    assert await conn.last_number("s") == 3
