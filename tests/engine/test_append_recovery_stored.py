"""An append whose answer is lost is stored once, also on a node that has forgotten its event ids in a restart."""

import pytest
import trio

from tests.engine.scripting import WRITE, start
from tests.support.helpers import assert_nothing_left, new_events
from trio_extreme import NewEvent, open_connection
from trio_extreme.embedded import open_node


@pytest.fixture(params=["23.10", "26.1"], ids=["tcp", "grpc"])
def version(request):
    return request.param


@pytest.fixture
async def node(version, autojump_clock):
    async with open_node(port=None, version=version) as opened:
        yield opened


@pytest.fixture
async def conn(node):
    async with open_connection(node.settings, connect=node.connect) as opened:
        yield opened
        assert_nothing_left(opened)


async def append_without_an_answer(nursery, node, conn, name):
    node.faults.drop_reply(WRITE)
    return await start(nursery, conn.append, "s", NewEvent(name))


async def test_two_lost_appends_are_found_with_many_events_between_them(nursery, node, conn):
    await conn.append("s", new_events(1))
    first = await append_without_an_answer(nursery, node, conn, "first")
    await conn.append("s", new_events(200))
    second = await append_without_an_answer(nursery, node, conn, "second")
    node.faults.restart()
    assert [(await call.value()).last for call in (first, second)] == [1, 202]
    assert await conn.last_number("s") == 202


async def test_a_lost_append_is_found_after_a_restore_to_a_shorter_stream(nursery, node, version):
    serving = node
    async with (
        open_node(port=None, version=version) as restored,
        open_connection(restored.settings, connect=restored.connect) as other,
        open_connection(node.settings, connect=lambda *address: serving.connect(*address)) as conn,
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
