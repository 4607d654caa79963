"""An update changes only the settings that its caller has named, and keeps the group's waiting events."""

import dataclasses
import pickle
from copy import deepcopy

import pytest
import trio

from tests.support.draining import drain_numbers
from tests.support.group_users import (
    ADMIN,
    OLD_SERVERS,
    OPS,
    SERVERS,
    connected,
    each_operator,
    each_protocol,
    restart,
    settings_for,
    shown_settings,
)
from tests.support.helpers import new_events
from tests.support.other_clients import create_as_other_clients
from trio_extreme import (
    ALL,
    END,
    START,
    Acl,
    Connection,
    ConsumerStrategy,
    GroupNotFound,
    InvalidArgument,
    PersistentSettings,
    ServerError,
    open_connection,
)

pytestmark = pytest.mark.usefixtures("autojump_clock")

CONFIGURATION = "$persistentSubscriptionConfig"
LONGER = PersistentSettings(message_timeout=60)
OWN = PersistentSettings(
    start_from=2,
    resolve_link_tos=False,
    message_timeout=90.5,
    record_statistics=True,
    max_retry_count=77,
    checkpoint_after_time=0,
    named_consumer_strategy=ConsumerStrategy.PINNED,
)
CHANGES = [
    (LONGER, {"message_timeout": 60}),
    (PersistentSettings(max_retry_count=10), {"max_retry_count": 10}),
    (PersistentSettings(buffer_size=900).replace(max_retry_count=10), {"buffer_size": 900, "max_retry_count": 10}),
    (dataclasses.replace(LONGER, buffer_size=900), {"message_timeout": 60, "buffer_size": 900}),
    (pickle.loads(pickle.dumps(PersistentSettings(message_timeout=30))), {"message_timeout": 30}),  # noqa: S301 - our own bytes
    (deepcopy(PersistentSettings(resolve_link_tos=True)), {"resolve_link_tos": True}),
]


async def ensure_with_update(conn, *arguments, **options):
    await conn.ensure_persistent(*arguments, update=True, **options)


each_update = pytest.mark.parametrize("update", [ensure_with_update, Connection.update_persistent])


# --- settings


@pytest.mark.parametrize(("version", "protocol"), SERVERS + OLD_SERVERS[:-1])
@each_operator
@each_update
async def test_only_the_named_settings_change(version, protocol, operator, update, caplog):
    async with connected(version, protocol) as (node, conn):
        for number, (settings, changes) in enumerate(CHANGES):
            await conn.create_persistent("orders", str(number), OWN, credentials=operator)
            await update(conn, "orders", str(number), settings, credentials=operator)
            assert await shown_settings(node, "orders", str(number)) == OWN.replace(**changes)
    assert not caplog.records


@each_protocol
@each_update
async def test_a_conflict_with_a_kept_setting_changes_nothing(version, protocol, update):
    async with connected(version, protocol, "ops") as (node, conn):
        await conn.create_persistent("orders", "g", PersistentSettings(read_batch_size=400))
        with pytest.raises(InvalidArgument, match=r"read_batch_size \(400\) must be less than buffer_size \(100\)"):
            await update(conn, "orders", "g", PersistentSettings(buffer_size=100))
        assert (await shown_settings(node, "orders")).buffer_size == 500


@each_protocol
@each_operator
async def test_a_missing_group_cannot_be_updated(version, protocol, operator):
    async with connected(version, protocol) as (_, conn):
        for group in ("first", "second"):
            with pytest.raises(GroupNotFound):
                await conn.update_persistent("orders", group, LONGER, credentials=operator)
            await conn.create_persistent("orders", group, credentials=operator)


@each_update
async def test_settings_that_cannot_be_read_are_not_replaced(update):
    async with connected("23.10", "tcp", "admin") as (node, conn):
        await conn.create_persistent("orders", "g", OWN)

        def connect(host, port):
            return node.connect(host, {1114: node.port, 2114: node.http_port}.get(port, 9))

        settings = settings_for(node, "tcp", "ops").replace(port=1114, http_port=2113)
        async with open_connection(settings, connect=connect) as ops:
            with pytest.raises(ServerError, match="nothing was changed; set http_port"):
                await update(ops, "orders", "g", LONGER)
            assert await shown_settings(node, "orders") == OWN
            # With all settings, there is nothing to keep.
            await ops.update_persistent("orders", "g", PersistentSettings(**dataclasses.asdict(OWN)))
        async with open_connection(settings.replace(http_port=2114), connect=connect) as ops:
            await update(ops, "orders", "g", LONGER)
        assert await shown_settings(node, "orders") == OWN.replace(message_timeout=60)


@pytest.mark.parametrize(("version", "protocol"), SERVERS)
async def test_a_group_that_is_deleted_during_the_call_is_created_again(version, protocol):
    created = []

    async def ensure(group):
        created.append(await conn.ensure_persistent("orders", group, LONGER, update=True))

    async with connected(version, protocol, "admin") as (node, conn):
        node.faults.delay(0.01)
        for step in range(12):
            await conn.create_persistent("orders", str(step))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ensure, str(step))
                await trio.sleep(0.007 * step)
                await conn.delete_persistent("orders", str(step))
    assert set(created) == {True, False}


# --- the position


@each_protocol
@each_operator
async def test_only_update_persistent_with_a_start_moves_a_group(version, protocol, operator):
    updates = {
        "update": (Connection.update_persistent, LONGER, [2, 3, 4]),
        "ensure": (ensure_with_update, LONGER, [2, 3, 4]),
        "ensure at END": (ensure_with_update, LONGER.replace(start_from=END), [2, 3, 4]),
        "ensure at START": (ensure_with_update, LONGER.replace(start_from=START), [2, 3, 4]),
        "move": (Connection.update_persistent, LONGER.replace(start_from=4), [4]),
        "move to END": (Connection.update_persistent, LONGER.replace(start_from=END), []),
    }
    async with connected(version, protocol) as (node, conn):
        await conn.append("orders", new_events(5))
        for group, (update, settings, _) in updates.items():
            await conn.create_persistent("orders", group, PersistentSettings(start_from=2), credentials=operator)
            await update(conn, "orders", group, settings, credentials=operator)
        await conn.append("orders", new_events(1))
        await restart(node)
        for group, (*_, numbers) in updates.items():
            assert await drain_numbers(conn, "orders", group) == [*numbers, 5], group


# --- groups that are stored with -1


async def create_with_backlog(conn, waiting, **settings):
    await conn.append("orders", new_events(2))
    await create_as_other_clients(conn, "orders", "g", PersistentSettings(**settings))
    if waiting:
        await conn.append("orders", new_events(waiting))


@pytest.mark.parametrize(("version", "protocol"), SERVERS + OLD_SERVERS[:-1])
@each_operator
@each_update
@pytest.mark.parametrize("waiting", [0, 3])
async def test_an_update_stores_where_the_group_began(version, protocol, operator, update, waiting):
    async with connected(version, protocol, "admin") as (node, conn):
        await create_with_backlog(conn, waiting)
        await update(conn, "orders", "g", LONGER, credentials=operator)
        await conn.append("orders", new_events(1))
        await restart(node)
        assert await drain_numbers(conn, "orders") == list(range(2, 3 + waiting))


@each_protocol
async def test_settings_that_were_read_back_can_be_used_twice(version, protocol):
    async with connected(version, protocol, "ops") as (node, conn):
        await create_with_backlog(conn, 3)
        current = await shown_settings(node, "orders")
        for seconds in (60, 90):
            await conn.update_persistent("orders", "g", current.replace(message_timeout=seconds))
        assert await drain_numbers(conn, "orders") == [2, 3, 4]


@each_protocol
@each_operator
@each_update
@pytest.mark.parametrize("limit", ["buffer_size", "live_buffer_size"])
async def test_an_update_that_would_drop_events_is_rejected_with_a_remedy(version, protocol, operator, update, limit):
    async with connected(version, protocol, "admin") as (node, conn):
        await create_with_backlog(conn, 40, **{limit: 30})
        with pytest.raises(InvalidArgument, match=r"could drop its waiting events.*as start_from"):
            await update(conn, "orders", "g", LONGER, credentials=operator)
        assert (await shown_settings(node, "orders")).message_timeout == 30
        await conn.update_persistent("orders", "g", LONGER.replace(start_from=2), credentials=operator)
        assert await drain_numbers(conn, "orders") == list(range(2, 42))


@each_protocol
async def test_a_group_that_has_caught_up_again_is_not_moved_past_an_unacked_event(version, protocol):
    """The server counts only the events that the group received while it was live."""
    async with connected(version, protocol, "ops") as (_, conn):
        await create_with_backlog(conn, 60, buffer_size=30)
        async with conn.subscribe_persistent("orders", "g") as events:
            await anext(events)
            for _ in range(59):
                await events.ack(await anext(events))
        with pytest.raises(InvalidArgument, match="could drop its waiting events"):
            await conn.update_persistent("orders", "g", LONGER)
        assert await drain_numbers(conn, "orders") == [2]


@each_protocol
@each_operator
async def test_a_busy_group_can_be_updated_once_it_has_a_checkpoint(version, protocol, operator):
    async with connected(version, protocol, "admin") as (node, conn):
        await create_with_backlog(conn, 40, buffer_size=30)
        await drain_numbers(conn, "orders")
        await conn.append("orders", new_events(2))
        await conn.update_persistent("orders", "g", LONGER, credentials=operator)
        assert (await shown_settings(node, "orders")).message_timeout == 60
        assert await drain_numbers(conn, "orders") == [42, 43]


@each_protocol
async def test_an_idle_group_is_not_updated_by_a_user_who_cannot_find_the_end(version, protocol):
    async with connected(version, protocol, "admin") as (_, conn):
        await conn.update_metadata("orders", acl=Acl(read="shop"))
        await create_with_backlog(conn, 0)
        with pytest.raises(InvalidArgument, match="could drop its waiting events"):
            await conn.update_persistent("orders", "g", LONGER, credentials=OPS)


async def test_a_group_on_all_is_not_moved():
    async with connected("26.1", "grpc", "admin") as (_, conn):
        await create_as_other_clients(conn, ALL, "g")
        first = (await conn.append("orders", new_events(1))).position
        await conn.append("orders", new_events(2))
        with pytest.raises(InvalidArgument, match="could drop its waiting events"):
            await conn.update_persistent(ALL, "g", LONGER)
        await conn.update_persistent(ALL, "g", LONGER.replace(start_from=first))
        assert await drain_numbers(conn, ALL, of="orders") == [0, 1, 2]


@each_protocol
@pytest.mark.parametrize("user", ["admin", "ops", "shop"])
async def test_a_service_starts_with_the_groups_that_it_has(version, protocol, user):
    async with connected(version, protocol, "admin") as (node, admin):
        await admin.update_metadata("closed", acl=Acl(read="auditor"))
        streams = ("orders", "closed", "$ce-nothing")
        for stream in streams:
            await create_as_other_clients(admin, stream, "g", LONGER.replace(resolve_link_tos=False))
        await admin.append("orders", new_events(2))
        before = await admin.last_number(CONFIGURATION)
        async with open_connection(settings_for(node, protocol, user), connect=node.connect) as conn:
            for stream in streams:
                for settings in (PersistentSettings(), LONGER, LONGER.replace(start_from=END)):
                    assert await conn.ensure_persistent(stream, "g", settings, update=True) is False
            assert await conn.last_number(CONFIGURATION, credentials=ADMIN) == before
            assert await drain_numbers(conn, "orders") == [0, 1]
