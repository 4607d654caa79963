"""A new group loses no event with its default settings, or with those of another group."""

import dataclasses
import pickle
from copy import deepcopy
from random import Random

import pytest
import trio

from tests.support.draining import drain, drain_numbers
from tests.support.group_users import (
    ADMIN,
    OLD_SERVERS,
    OPS,
    SERVERS,
    USERS,
    connected,
    each_operator,
    each_protocol,
    restart,
    settings_for,
    shown_settings,
)
from tests.support.helpers import new_events
from trio_extreme import ALL, ANY, END, START, AccessDenied, Acl, NewEvent, PersistentSettings, open_connection
from trio_extreme.embedded import open_cluster

pytestmark = pytest.mark.usefixtures("autojump_clock")

each_method = pytest.mark.parametrize("method", ["create_persistent", "ensure_persistent"])


# --- the start at the end


async def check_waiting_events_survive(node, conn, create):
    streams = ("missing", "written", "truncated", "deleted")
    for stream in streams[1:]:
        await conn.append(stream, [NewEvent("Old"), NewEvent("Old")])
    await conn.update_metadata("truncated", truncate_before=2)
    await conn.delete_stream("deleted", expected=ANY)
    for stream in streams:
        await create(stream)
        await conn.append(stream, [NewEvent("New") for _ in range(3)])
    await restart(node)
    for stream in streams:
        assert [event.type for event in await drain(conn, stream)] == ["New"] * 3, stream


@each_protocol
@each_operator
@each_method
async def test_a_restart_keeps_the_waiting_events(version, protocol, operator, method, caplog):
    async with connected(version, protocol) as (node, conn):
        create = getattr(conn, method)
        await check_waiting_events_survive(node, conn, lambda stream: create(stream, "g", credentials=operator))
    assert not [record for record in caplog.records if "group" in record.message]


@pytest.mark.parametrize(("version", "protocol"), OLD_SERVERS)
@pytest.mark.parametrize("start", [END, -1])
async def test_so_does_a_restart_of_an_old_server(version, protocol, start):
    settings = PersistentSettings(start_from=start)
    async with connected(version, protocol, "admin") as (node, conn):
        await check_waiting_events_survive(node, conn, lambda stream: conn.create_persistent(stream, "g", settings))


@each_method
async def test_a_group_on_all_begins_with_the_last_event_and_gets_each_event_once(method):
    async with connected("26.1", "grpc", "admin", projections=True) as (node, conn):
        await conn.append("order-1", NewEvent("Older"))
        await node.wait_for_projections()
        await conn.append("$last", NewEvent("$Last"))
        await getattr(conn, method)(ALL, "g")
        await conn.append("order-1", [NewEvent("New") for _ in range(3)])
        await restart(node)
        types = [event.type for event in await drain(conn, ALL)]
        assert (types[0], types.count("New"), types.count("Older")) == ("$Last", 3, 0)


async def test_a_group_on_all_resolves_links_if_it_is_told_to():
    async with connected("26.1", "grpc", "admin") as (node, conn):
        await conn.create_persistent(ALL, "g", PersistentSettings(resolve_link_tos=True))
        await conn.create_persistent(ALL, "copy", dataclasses.replace(PersistentSettings(), max_retry_count=1))
        assert (await shown_settings(node, ALL)).resolve_link_tos
        assert not (await shown_settings(node, ALL, "copy")).resolve_link_tos


@each_protocol
@each_method
async def test_a_user_who_may_not_read_the_stream_passes_the_start(version, protocol, method):
    async with connected(version, protocol) as (_, conn):
        create = getattr(conn, method)
        await conn.update_metadata("orders", acl=Acl(read="shop"), credentials=ADMIN)
        with pytest.raises(AccessDenied, match="Set start_from"):
            await create("orders", "g", credentials=OPS)
        await create("orders", "g", PersistentSettings(start_from=START), credentials=OPS)
        await conn.append("orders", new_events(2))
        assert await conn.ensure_persistent("orders", "g", credentials=OPS) is False
        assert await drain_numbers(conn, "orders") == [0, 1]


# --- the settings of another group as a template

COPIES = {
    "as is": lambda settings: settings,
    "replace": lambda settings: settings.replace(buffer_size=400),
    "dataclasses": lambda settings: dataclasses.replace(settings, buffer_size=400),
    "deepcopy": deepcopy,
    "pickle": lambda settings: pickle.loads(pickle.dumps(settings)),  # noqa: S301 - our own bytes
}


async def make_template(node, conn, **settings):
    """Return the settings of a group that was created after five events."""
    await conn.append("orders", new_events(5))
    await conn.create_persistent("orders", "g", PersistentSettings(max_retry_count=77, **settings), credentials=ADMIN)
    return await shown_settings(node, "orders")


@each_protocol
@pytest.mark.parametrize("way", COPIES)
async def test_a_template_starts_at_the_end_of_another_stream(version, protocol, way):
    async with connected(version, protocol) as (node, conn):
        template = COPIES[way](await make_template(node, conn))
        assert template.start_from == 5
        for stream, length in ("shorter", 1), ("longer", 8):
            await conn.append(stream, new_events(length))
            await conn.ensure_persistent(stream, "g", template, credentials=OPS)
            await conn.append(stream, new_events(2))
            assert await drain_numbers(conn, stream) == [length, length + 1]
            assert (await shown_settings(node, stream)).max_retry_count == 77


@each_protocol
async def test_a_template_keeps_the_beginning_and_a_start_that_the_caller_chooses(version, protocol):
    async with connected(version, protocol, "ops") as (node, conn):
        template = await make_template(node, conn, start_from=START)
        await conn.append("other", new_events(3))
        await conn.create_persistent("other", "g", template)
        await conn.create_persistent("other", "method", template.replace(start_from=1))
        await conn.create_persistent("other", "function", dataclasses.replace(template, start_from=2))
        found = [await drain_numbers(conn, "other", group) for group in ("g", "method", "function")]
        assert found == [[0, 1, 2], [1, 2], [2]]


@each_protocol
async def test_a_group_that_is_recreated_from_its_settings_keeps_its_events(version, protocol):
    async with connected(version, protocol, "ops") as (node, conn):
        template = await make_template(node, conn)
        await conn.append("orders", new_events(2))
        await conn.delete_persistent("orders", "g")
        await conn.create_persistent("orders", "g", template)
        assert await drain_numbers(conn, "orders") == [5, 6]


@each_protocol
async def test_a_template_skips_nothing_on_another_server(version, protocol):
    async with connected(version, protocol, "ops") as (node, conn), connected(version, protocol, "ops") as (_, other):
        await other.create_persistent("orders", "g", await make_template(node, conn))
        await other.append("orders", new_events(2))
        assert await drain_numbers(other, "orders") == [0, 1]


async def test_a_template_serves_streams_and_all():
    async with connected("26.1", "grpc", "admin") as (node, conn):
        await conn.create_persistent(ALL, "g", await make_template(node, conn))
        await conn.create_persistent("other", "g", await shown_settings(node, ALL))
        await conn.append("other", new_events(2))
        assert await drain_numbers(conn, ALL, of="other") == await drain_numbers(conn, "other") == [0, 1]


@each_protocol
async def test_a_template_moves_no_existing_group(version, protocol):
    async with connected(version, protocol, "ops") as (node, conn):
        await conn.create_persistent("orders", "early")
        await conn.update_persistent("orders", "early", await make_template(node, conn))
        assert (await shown_settings(node, "orders", "early")).max_retry_count == 77
        assert await drain_numbers(conn, "orders", "early") == [0, 1, 2, 3, 4]


# --- an address that leads to a follower


@pytest.mark.parametrize(("version", "protocol"), SERVERS)
async def test_calls_at_a_follower_are_prompt(version, protocol):
    async with open_cluster(version=version, port=None, users=USERS, random=Random(0)) as cluster:
        leader = await cluster.wait_for_master()
        async with open_connection(settings_for(leader, protocol, "admin"), connect=cluster.connect) as conn:
            await conn.update_metadata("closed", acl=Acl(read="auditor"))
            for stream in ("orders", "closed"):
                await conn.create_persistent(stream, "g", PersistentSettings(max_retry_count=77))
        await trio.sleep(10)

        async def call(user, method, *arguments):
            settings = settings_for(cluster.replicas[0], protocol, user)
            async with open_connection(settings, connect=cluster.connect) as conn:
                with trio.fail_after(1):
                    return await getattr(conn, method)(*arguments)

        for stream in ("orders", "closed"):
            assert await call("shop", "ensure_persistent", stream, "g") is False
            await call("admin", "update_persistent", stream, "g", PersistentSettings(message_timeout=60))
            await call("ops", "update_persistent", stream, "g", PersistentSettings(buffer_size=400))
            found = await shown_settings(leader, stream)
            assert (found.max_retry_count, found.message_timeout, found.buffer_size) == (77, 60, 400)


async def test_a_follower_denies_before_it_redirects():
    async with open_cluster(version="26.1", port=None, users=USERS, random=Random(0)) as cluster:
        await cluster.wait_for_master()
        await trio.sleep(10)
        settings = settings_for(cluster.replicas[0], "grpc", "shop").replace(mode="any")
        async with open_connection(settings, connect=cluster.connect) as conn:
            with pytest.raises(AccessDenied):
                await conn.create_persistent("orders", "g", PersistentSettings(start_from=START))
            with pytest.raises(AccessDenied):
                await conn.delete_persistent("orders", "g")
            with pytest.raises(AccessDenied):
                async with conn.subscribe_persistent("$closed", "g"):
                    pass


async def test_a_group_on_all_begins_at_the_leaders_end_behind_a_lagging_follower():
    async with open_cluster(version="26.1", port=None, random=Random(0)) as cluster:
        leader = await cluster.wait_for_master()
        await trio.sleep(10)
        follower = cluster.replicas[0]
        cluster.lag(follower, 60)
        async with open_connection(settings_for(leader, "grpc", "admin"), connect=cluster.connect) as conn:
            await conn.append("orders", new_events(5))
            async with open_connection(settings_for(follower, "grpc", "admin"), connect=cluster.connect) as own:
                await own.create_persistent(ALL, "g")
            assert await drain_numbers(conn, ALL, of="orders") == [4]


@each_protocol
async def test_replicas_at_a_lagging_follower_create_one_group_at_the_leaders_end(version, protocol):
    created = []

    async def start_replica():
        async with open_connection(settings_for(follower, protocol, "ops"), connect=cluster.connect) as own:
            settings = PersistentSettings(message_timeout=60)
            created.append(await own.ensure_persistent("orders", "g", settings, update=True))

    async with open_cluster(version=version, port=None, random=Random(0)) as cluster:
        leader = await cluster.wait_for_master()
        follower = cluster.replicas[0]
        cluster.lag(follower, 60)
        async with open_connection(settings_for(leader, protocol, "admin"), connect=cluster.connect) as conn:
            await conn.append("orders", new_events(5))
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(start_replica)
            await conn.append("orders", new_events(2))
            assert (sum(created), await drain_numbers(conn, "orders")) == (1, [5, 6])
            assert await conn.last_number("$persistentSubscriptionConfig") == 0
