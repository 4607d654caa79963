"""The calls that only gRPC has, cancelled at each step as in tests/sessions/test_cancellation.py."""

import pytest

from tests.sessions.scenario import client_tasks
from tests.support.cancelling import cancel_at_each_step, check_all_quiet, fill
from tests.support.grpc_nodes import open_over_grpc
from trio_extreme import ALL, START, Filter, NewAppend, NewEvent, PersistentSettings

PEOPLE = Filter.by_index("$idx-ce-people")


async def append_atomically(conn):
    await conn.append_atomically([NewAppend(stream, NewEvent("t")) for stream in ("left", "right")])


async def read_index(conn):
    reader = conn.read_all(filter=PEOPLE, backwards=True, page_size=3)
    assert [event.number async for event in reader] == [4, 3, 2, 1, 0]


async def subscribe_to_index(conn):
    async with conn.subscribe_all(filter=PEOPLE) as events:
        assert (await anext(events)).number == 0


async def ensure_group_on_all(conn):
    await conn.ensure_persistent(ALL, "other", filter=Filter.by_type("t"), update=True)


async def consume_all(conn):
    async with conn.subscribe_persistent(ALL, "group") as events:
        assert (await anext(events)).stream == "people"


LONG = (read_index, subscribe_to_index, ensure_group_on_all, consume_all)


@pytest.mark.parametrize("action", [append_atomically, *(pytest.param(one, marks=pytest.mark.long) for one in LONG)])
async def test_a_cancelled_call_leaves_nothing(action, autojump_clock):
    async with open_over_grpc() as (node, conn):
        await fill(conn)
        settings = PersistentSettings(start_from=START)
        await conn.create_persistent(ALL, "group", settings, filter=Filter.by_stream("people"))
        tasks = client_tasks()
        assert await cancel_at_each_step(conn, action, check_all_quiet) > 3
        assert client_tasks() == tasks
        assert node.store.last_number("left") == node.store.last_number("right")
