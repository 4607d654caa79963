"""Subscriptions to `$all` over gRPC that begin at an event which a scavenge has removed."""

import pytest
import trio

from tests.support.grpc_nodes import open_over_grpc
from tests.support.scavenged import before_reads, record_reads, scavenge, typed
from trio_extreme import ALL, ANY, STOP, CaughtUp, Filter, Listener, MemoryCheckpoints, open_connection

pytestmark = pytest.mark.versions("22.10", "23.10", "26.1")

OURS = Filter.by_stream("s")


@pytest.fixture
async def both(version, autojump_clock):
    async with open_over_grpc(version) as both:
        with trio.fail_after(300):
            yield both


async def types_until_z(events):
    """Return the types of our events, up to the one of type z."""
    types = ""
    async for event in events:
        if event.stream.startswith("s"):
            types += event.type
        if event.type == "z":
            break
    return types


def before_next_subscription(node, action):
    actions = [action]

    async def act(options):
        if options.HasField("subscription") and actions:
            await actions.pop()()

    before_reads(node, act)
    return actions


@pytest.mark.parametrize("filter", [None, OURS])
@pytest.mark.parametrize("kind", ["event", "head"])
async def test_the_event_after_a_scavenged_checkpoint_comes(both, filter, kind):
    _, conn = both
    await conn.append("s-kept", typed("k"))
    written = await conn.append("s", typed("ab"))
    checkpoint = written.position if kind == "event" else await conn.head()
    await conn.append("s", typed("cz"))
    await scavenge(conn, s=2)
    async with conn.subscribe_all(after=checkpoint, filter=filter) as events:
        assert await types_until_z(events) == "cz"


async def test_a_listener_continues_after_its_scavenged_checkpoint(both):
    _, conn = both
    handled, store = [], MemoryCheckpoints()

    async def handle(event):
        await trio.lowlevel.checkpoint()
        handled.append(event.type)
        return STOP if event.type == "z" else None

    await conn.append("s", typed("a"))
    with trio.move_on_after(5):
        await Listener(conn, ALL, handle, filter=OURS, checkpoints=store, name="model").run()
    await conn.append("s", typed("bz"))
    await scavenge(conn, s=1)
    await Listener(conn, ALL, handle, filter=OURS, checkpoints=store, name="model").run()
    assert handled == ["a", "b", "z"]


@pytest.mark.parametrize("kind", ["all", "filtered", "live"])
async def test_a_scavenge_just_before_the_server_subscribes_loses_nothing(both, kind):
    node, conn = both
    await conn.append("s", typed("a"))
    checkpoint = await conn.head()

    async def replace_last_event():
        await conn.append("s", typed("bz"))
        await scavenge(conn, s=1)

    waiting = before_next_subscription(node, replace_last_event)
    subscription = conn.subscribe_all(after=checkpoint, filter=OURS if kind == "filtered" else None)
    async with conn.subscribe_all_live() if kind == "live" else subscription as events:
        assert await types_until_z(events) == "bz"
    assert not waiting


async def test_a_slow_consumer_goes_live_after_its_last_event_was_scavenged(both):
    node, conn = both
    start = await conn.head()
    await conn.append("s", typed("a"))

    async def replace_last_event():
        await conn.append("s", typed("bz"))
        await scavenge(conn, s=1)

    before_next_subscription(node, replace_last_event)
    async with conn.subscribe_all(after=start) as events:
        assert await types_until_z(events) == "abz"


async def test_a_live_subscription_whose_call_is_replaced_has_no_gap(both):
    node, conn = both

    async def replace_last_events():
        await conn.append("s", typed("cz"))
        await scavenge(conn, s=2)

    async with conn.subscribe_all_live() as events:
        await conn.append("s-kept", typed("k"))
        await conn.append("s", typed("ab"))
        assert [(await anext(events)).type for _ in range(3)] == ["k", "a", "b"]
        before_next_subscription(node, replace_last_events)
        node.faults.reset_call("Streams/Read")
        assert await types_until_z(events) == "cz"


@pytest.mark.parametrize("version", ["23.10"])
async def test_the_position_of_a_commit_is_no_event_either(both):
    node, conn = both
    async with (
        open_connection(node.settings, connect=node.connect) as tcp,
        tcp.transaction("s", expected=ANY) as transaction,
    ):
        await transaction.write(typed("ab"))
    await conn.append("s", typed("cz"))
    async with conn.subscribe_all(after=transaction.result.position, filter=OURS) as events:
        assert await types_until_z(events) == "cz"


@pytest.mark.parametrize("version", ["23.10", "26.1"])
async def test_only_old_servers_cost_a_read_more(both, version):
    node, conn = both
    written = await conn.append("s", typed("a"))
    calls = record_reads(node)
    async with conn.subscribe_all(after=written.position, filter=OURS) as events:
        while not isinstance(await anext(events.with_notices()), CaughtUp):
            pass
    subscribes = [options.HasField("subscription") for options in calls]
    assert subscribes[subscribes.index(True) :] == ([True, False] if version == "23.10" else [True])
