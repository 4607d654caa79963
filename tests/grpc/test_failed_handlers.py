"""After "Exception was thrown by handler", what changes nothing is tried twice more.

Behind a proxy, another client's call can make a server fail ours in this way without carrying it out.
"""

import pytest

from tests.grpc.failing import JOIN, READ, fail, first_number
from tests.support.administering import admin_of
from tests.support.grpc_nodes import open_over_grpc
from tests.support.helpers import new_events
from trio_extreme import ALL, ANY, START, Filter, NotReady, OutcomeUnknown, PersistentSettings, ServerError
from trio_extreme.grpc.calls import CallFailed, Status

pytestmark = pytest.mark.usefixtures("autojump_clock")

FROM_START = PersistentSettings(start_from=START)


@pytest.fixture
async def served():
    async with open_over_grpc() as (node, conn), admin_of(node, "grpc") as admin:
        await conn.append("s", new_events(2))
        await conn.create_persistent("s", "g", FROM_START)
        yield node, conn, admin


async def number_of(read):
    return (await read).number


async def ping(conn, _):
    await conn.ping()
    return 0


async def count_consumers(_, admin):
    return (await admin.group("s", "g")).summary.consumers


HARMLESS = {
    "ping": ("Gossip/Read", ping),
    "read_event": (READ, lambda conn, _: number_of(conn.read_event("s", 0))),
    "read_stream": (READ, lambda conn, _: first_number(conn.read_stream("s"))),
    "subscribe": (READ, lambda conn, _: first_number(conn.subscribe("s"))),
    "consumer": (JOIN, lambda conn, _: first_number(conn.subscribe_persistent("s", "g"))),
    "admin": ("PersistentSubscriptions/GetInfo", count_consumers),
}
each_call = pytest.mark.parametrize(("method", "use"), HARMLESS.values(), ids=HARMLESS)


@each_call
async def test_the_third_try_succeeds(served, method, use):
    node, conn, admin = served
    calls = fail(node, method, 2)
    assert await use(conn, admin) == 0
    assert len(calls) > 2


@each_call
async def test_the_third_failure_is_raised(served, method, use):
    node, conn, admin = served
    calls = fail(node, method, 100)
    with pytest.raises(ServerError, match="Exception was thrown by handler"):
        await use(conn, admin)
    assert len(calls) == 3


@pytest.mark.slow
async def test_another_failure_of_the_gossip_is_an_outage(served):
    """The check of the server fails too, as it does if a proxy answers every call."""
    node, conn, _ = served
    fail(node, "Gossip/Read", 1000, lambda: CallFailed(Status.UNKNOWN, "Something else."))
    with pytest.raises(NotReady, match="Something else"):
        await conn.ping()


@pytest.mark.parametrize("name", [name for name in HARMLESS if name != "ping"])
@pytest.mark.slow
async def test_another_failure_is_raised_at_once(served, name):
    node, conn, admin = served
    method, use = HARMLESS[name]
    calls = fail(node, method, 100, lambda: CallFailed(Status.UNKNOWN, "Something else."))
    with pytest.raises(ServerError, match="Something else"):
        await use(conn, admin)
    assert len(calls) == 1


@pytest.mark.parametrize("times", [1, 2])
async def test_a_valid_position_or_regex_is_not_blamed(served, times):
    node, conn, _ = served
    fail(node, READ, times)
    assert await first_number(conn.read_all(filter=Filter.by_stream(regex="^s$"))) == 0


async def test_a_consumer_survives_it_when_it_joins_again(served):
    node, conn, _ = served
    await conn.create_persistent(ALL, "g", FROM_START)
    async with conn.subscribe_persistent(ALL, "g") as events:
        calls = fail(node, JOIN, 2)
        await conn.update_persistent(ALL, "g", FROM_START)
        await conn.append("later", new_events(1))
        while (event := await anext(events)).stream != "later" or len(calls) < 3:
            await events.ack(event)


async def test_ensuring_a_group_does_not_update_it_for_that(served):
    node, conn, _ = served
    fail(node, "PersistentSubscriptions/GetInfo", 2)
    reads, updates = fail(node, READ, 100), fail(node, "PersistentSubscriptions/Update", 0)
    await conn.ensure_persistent("s", "g", FROM_START, update=True)
    assert reads == updates == []


async def test_a_change_is_not_repeated(served):
    node, conn, admin = served
    deletes, replays = fail(node, "Streams/Delete", 1), fail(node, "PersistentSubscriptions/ReplayParked", 1)
    with pytest.raises(OutcomeUnknown):
        await conn.delete_stream("s", expected=ANY)
    with pytest.raises(ServerError, match="Exception was thrown by handler"):
        await admin.replay_parked("s", "g")
    assert len(deletes) == len(replays) == 1
