"""Exact statements of the documents that no test of a behaviour pins down."""

from random import Random

import pytest
import trio

from trio_extreme import (
    ALL,
    Credentials,
    Filter,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    OutcomeUnknown,
    ScavengeStatus,
    Settings,
    open_connection,
    run_listeners,
)
from trio_extreme.embedded import User, open_node


async def test_an_unanswered_scavenge_ends_after_attempt_timeout(autojump_clock):
    """docs/operations/admin.md."""
    async with (
        open_node(port=None, version="23.10", users={"jane": User("secret")}) as node,
        open_connection(node.settings.replace(attempt_timeout=4), connect=node.connect) as conn,
    ):
        began = trio.current_time()
        with pytest.raises(OutcomeUnknown):
            await conn.scavenge(credentials=Credentials("jane", "secret"))
        assert trio.current_time() - began == pytest.approx(4, abs=0.5)


async def test_a_scavenge_is_answered_over_grpc(autojump_clock):
    """docs/operations/admin.md."""
    async with (
        open_node(port=None, version="26.1") as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        assert (await conn.scavenge()).status is ScavengeStatus.STARTED


async def test_only_a_later_event_lets_a_scavenge_erase_the_last_one(autojump_clock):
    """docs/operations/admin.md."""
    async with (
        open_node(port=None, version="26.1") as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        for stream, types in {"kept": ["Secret"], "erased": ["Secret", "Harmless"]}.items():
            written = await conn.append(stream, [NewEvent(name) for name in types])
            await conn.delete_stream(stream, expected=written.last)
        await conn.scavenge()
        await trio.sleep(1)
        assert [event.stream async for event in conn.read_all() if event.type == "Secret"] == ["kept"]


def test_a_connection_string_can_choose_a_read_only_replica():
    """docs/reference/settings.md."""
    assert Settings.from_url("GossipSeeds=a:2113;NodePreference=ReadOnlyReplica").mode == "replica"


@pytest.mark.parametrize("version", ["4.1.1", "23.10", "26.1"])
async def test_every_server_pushes_the_event_of_a_link_to_a_forbidden_stream(version, autojump_clock):
    """docs/guides/permissions.md."""
    async with (
        open_node(port=None, version=version, users={"jane": User("secret")}) as node,
        open_connection(node.settings, connect=node.connect) as conn,
        conn.subscribe_live("links", credentials=Credentials("jane", "secret")) as events,
    ):
        await conn.append("$secret", NewEvent("Hidden"))
        await conn.append("links", NewEvent("$>", b"0@$secret"))
        assert (await anext(events)).type == "Hidden"


async def test_a_node_with_a_clock_and_a_seed_writes_the_same_log(autojump_clock):
    """docs/reference/embedded.md."""
    event = NewEvent("Placed")

    async def write_log():
        async with (
            open_node(port=None, projections=True, now=lambda: 1e9, random=Random(1)) as node,
            open_connection(node.settings, connect=node.connect) as conn,
        ):
            await conn.append("order-1", event)
            await node.wait_for_projections()
            return [(each.stream, each.id, each.created, each.position) async for each in conn.read_all()]

    first = await write_log()
    assert len(first) > 1
    assert await write_log() == first


async def test_resolving_the_links_of_the_log_repeats_no_event_if_a_filter_names_the_streams():
    """docs/guides/listeners.md."""

    async def handle(event):
        types.append(event.type)

    types = []
    async with (
        open_node(port=None, version="23.10", projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        await conn.append("order-1", [NewEvent("Opened"), NewEvent("Placed")])
        await node.wait_for_projections()
        orders = Filter.by_stream("order-")
        listener = Listener(conn, ALL, handle, checkpoints=MemoryCheckpoints(), filter=orders, resolve_links=True)
        async with run_listeners(listener) as running:
            await running.settle()
    assert types.count("Placed") == 1
