"""A group keeps the position that a cut-over has given it when its workers start."""

import pytest
import trio

from tests.support.copying import EAGER
from tests.support.draining import drain, drain_numbers
from tests.support.helpers import new_events
from tests.support.other_clients import create_as_other_clients
from trio_extreme import (
    ALL,
    END,
    START,
    Acl,
    Connection,
    ConsumerStrategy,
    Credentials,
    Filter,
    PersistentSettings,
    find_differences,
    open_admin,
    open_connection,
    open_copier,
)
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.usefixtures("autojump_clock")

OPS = Credentials("ops", "changeit")
CHECKPOINTS = "$persistentsubscription-orders::g-checkpoint"
WORKERS = PersistentSettings(message_timeout=60)
FROM_START = EAGER.replace(start_from=START)


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.fixture
def nodes():
    """The node of each connection."""
    return {}


@pytest.fixture
async def start_server(nodes, nursery):
    """A function that returns a connection to a new server, over gRPC if that has no TCP."""

    async def serve(version, projections, task_status):
        async with (
            open_node(version=version, port=None, projections=projections) as node,
            open_connection(node.settings, connect=node.connect) as conn,
        ):
            nodes[conn] = node
            task_status.started(conn)
            await trio.sleep_forever()

    async def start(version="23.10", *, projections=False):
        return await nursery.start(serve, version, projections)

    return start


async def cut_over(source, target):
    async with open_copier(source, target, on_notice=lambda _: None) as copier:
        assert await copier.cut_over() == []


async def start_worker(conn, settings=WORKERS, **options):
    await conn.ensure_persistent("orders", "g", settings, update=True, **options)
    return await drain_numbers(conn, "orders")


def codes(caplog):
    return [getattr(record, "trio_extreme_code", None) for record in caplog.records]


@pytest.fixture(params=[Connection.ensure_persistent, create_as_other_clients])
async def waiting(start_server, request):
    """Two servers. On the first, a group with the default settings has no checkpoint, and events 2 to 4 wait."""
    old, new = await start_server(), await start_server()
    await old.append("orders", new_events(2))
    await request.param(old, "orders", "g")
    await old.append("orders", new_events(3))
    return old, new


# --- after a cut-over


@pytest.mark.parametrize("start", [START, END, 1])
@pytest.mark.parametrize(
    ("version", "user"), [("4.1.1", None), slow("3.9.4", None), slow("5.0", OPS), slow("26.1", OPS)]
)
async def test_a_group_resumes_at_its_checkpoint_whatever_its_workers_ask_for(
    start_server, nodes, caplog, *, version, user, start
):
    old, new = await start_server(), await start_server(version)
    await old.append("orders", new_events(4))
    await start_worker(old, FROM_START)
    await old.append("orders", new_events(2))
    await cut_over(old, new)
    settings = WORKERS.replace(start_from=start, max_retry_count=3)
    await new.ensure_persistent("orders", "g", settings, update=True, credentials=user)
    lists = await new.last_number("$persistentSubscriptionConfig")
    nodes[new].faults.restart(0)
    await trio.sleep(5)
    assert await start_worker(new, settings, credentials=user) == [3, 4, 5]
    assert await new.last_number("$persistentSubscriptionConfig") == lists
    async with open_admin(nodes[new].settings, connect=nodes[new].connect) as admin:
        assert (await admin.group("orders", "g")).settings == EAGER.replace(
            start_from=3, message_timeout=60, max_retry_count=3
        )
    assert not any(codes(caplog))


@pytest.mark.parametrize("user", [None, OPS])
async def test_a_group_without_a_checkpoint_keeps_its_waiting_events(waiting, user, caplog):
    old, new = waiting
    await cut_over(old, new)
    assert await start_worker(new, credentials=user) == [2, 3, 4]
    assert not caplog.records


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stream", "filter"), [("$ce-order", None), (ALL, None), (ALL, Filter.by_stream("order-"))], ids=str
)
async def test_so_does_a_group_on_a_category_or_on_the_log(start_server, stream, filter):
    old, new = await start_server("26.1", projections=True), await start_server("26.1", projections=True)
    settings = WORKERS
    await old.append("order-1", new_events(2))
    await trio.sleep(1)
    await old.ensure_persistent(stream, "g", settings, filter=filter)
    await old.append("order-1", new_events(2))
    await trio.sleep(1)
    await cut_over(old, new)
    await new.ensure_persistent(stream, "g", settings, filter=filter, update=True)
    assert [event.number for event in await drain(new, stream) if event.stream == "order-1"] == [2, 3]


@pytest.mark.slow
async def test_each_of_a_hundred_groups_keeps_its_own_position(start_server):
    old, new = await start_server(), await start_server()
    for number in range(100):
        await old.ensure_persistent("orders", str(number))
        await old.append("orders", new_events(1))
    await cut_over(old, new)
    for number in range(100):
        await new.ensure_persistent("orders", str(number), WORKERS, update=True)
        async with new.subscribe_persistent("orders", str(number)) as events:
            assert (await anext(events)).number == number


async def test_the_position_survives_a_second_cut_over_and_a_further_migration(waiting, start_server):
    old, new = waiting
    third = await start_server()
    await cut_over(old, new)
    await cut_over(old, new)
    assert await new.last_number(f"$${CHECKPOINTS}") is None
    await cut_over(new, third)
    assert await find_differences(new, third) == []
    assert await start_worker(third) == [2, 3, 4]


async def test_the_position_survives_a_rollback(start_server):
    """The old server's own checkpoint is deleted then."""
    old, new = await start_server(), await start_server()
    await old.append("orders", new_events(3))
    await start_worker(old, FROM_START)
    await cut_over(old, new)
    await new.append("orders", new_events(3))
    assert await start_worker(new, FROM_START) == [2, 3, 4, 5]
    await new.append("orders", new_events(1))
    await cut_over(new, old)
    assert await find_differences(new, old) == []
    assert await start_worker(old, FROM_START.replace(max_retry_count=1)) == [5, 6]


async def test_a_start_mark_of_an_earlier_release_is_no_difference_and_moves_nothing(waiting, start_server):
    old, new = waiting
    third = await start_server()
    await cut_over(old, new)
    mark = {"trio_extreme_start": {"format": 1, "start": "2", "replaces": "-1"}}
    await new.update_metadata(CHECKPOINTS, acl=Acl(read_metadata="$ops"), custom=mark)
    await cut_over(new, third)
    assert await find_differences(new, third) == []
    assert await start_worker(new) == await start_worker(third) == [2, 3, 4]


@pytest.mark.slow
async def test_a_group_that_the_cut_over_has_to_recreate_keeps_its_position(start_server):
    settings = FROM_START.replace(named_consumer_strategy=ConsumerStrategy.PINNED_BY_CORRELATION)
    old, new = await start_server("26.1"), await start_server("26.1")
    await old.append("orders", new_events(3))
    await start_worker(old, settings)
    await cut_over(old, new)
    await new.append("orders", new_events(2))
    await start_worker(new, settings)
    await cut_over(new, old)
    assert await start_worker(old, settings) == [4]

    await new.update_metadata(CHECKPOINTS, acl=None)


async def test_a_truncation_after_the_cut_over_loses_no_event(start_server, nodes):
    old, new = await start_server(), await start_server()
    await old.append("orders", new_events(3))
    await start_worker(old, FROM_START)
    await old.append("orders", new_events(2))
    await cut_over(old, new)
    await new.update_metadata("orders", truncate_before=3)
    assert await start_worker(new, FROM_START.replace(max_retry_count=1)) == [3, 4]


# --- moving a group


async def test_only_an_explicit_update_moves_a_placed_group(waiting):
    old, new = waiting
    await cut_over(old, new)
    await new.update_persistent("orders", "g", PersistentSettings(start_from=4))
    assert await start_worker(new, WORKERS.replace(start_from=START)) == [4]


async def test_a_recreated_group_loses_nothing_if_its_service_has_the_noted_end(conn, caplog):
    """These are the steps of "Recreate a persistent subscription"."""
    await conn.append("orders", new_events(3))
    await start_worker(conn, FROM_START)
    settings = EAGER.replace(start_from=await conn.last_number("orders"))
    await conn.delete_persistent("orders", "g")
    await conn.append("orders", new_events(2))
    await conn.ensure_persistent("orders", "g", settings, update=True)
    assert await start_worker(conn, settings.replace(max_retry_count=1)) == [2, 3, 4]
    assert not caplog.records
