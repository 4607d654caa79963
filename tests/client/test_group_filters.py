"""Servers that remove the filter of a group, or store it late."""

import pytest
import trio

from tests.support.grpc_nodes import open_over_grpc
from tests.support.other_servers import switched_on
from tests.support.server import unique
from trio_extreme import ALL, Credentials, Filter, NewEvent, PersistentSettings, ServerError

pytestmark = pytest.mark.usefixtures("autojump_clock")

WANTED = Filter.by_type("Wanted")
OPS = Credentials("ops", "changeit")
CHANGED = PersistentSettings(max_retry_count=3)


def logged(caplog, text):
    return [message for message in caplog.messages if text in message]


async def is_filtered(conn):
    await conn.append("s", [NewEvent("Other"), NewEvent("Wanted")])
    async with conn.subscribe_persistent(ALL, "g") as events:
        return (await anext(events)).type == "Wanted"


UPDATES = {
    "update": lambda conn: conn.update_persistent(ALL, "g", CHANGED),
    "ensure": lambda conn: conn.ensure_persistent(ALL, "g", CHANGED, filter=WANTED, update=True),
    "ensure as ops": lambda conn: conn.ensure_persistent(
        ALL, "g", CHANGED, filter=WANTED, update=True, credentials=OPS
    ),
}


@pytest.mark.parametrize("update", UPDATES)
@pytest.mark.parametrize("release", ["22.10.0", "22.10.3", "22.10.3.0", "23.6.0"])
async def test_an_update_that_would_remove_the_filter_is_rejected(release, update):
    with switched_on("22.10", name=release, updates_remove_filters=True):
        async with open_over_grpc("22.10") as (_, conn):
            await conn.create_persistent(ALL, "g", filter=WANTED)
            with pytest.raises(ServerError, match=r"has the filter .*'Wanted'.* create the group again"):
                await UPDATES[update](conn)
            assert await is_filtered(conn)
            end = await conn.head()
            await conn.delete_persistent(ALL, "g")
            await conn.create_persistent(ALL, "g", CHANGED.replace(start_from=end), filter=WANTED)
            assert await is_filtered(conn)
            await UPDATES["ensure"](conn)


@pytest.mark.parametrize("release", ["22.10.4", "22.10.30", "23.10.0"])
async def test_other_releases_cause_no_warning(caplog, release):
    with switched_on("22.10", name=release):
        async with open_over_grpc("22.10") as (_, conn):
            await conn.create_persistent(ALL, "g", filter=WANTED)
            await conn.update_persistent(ALL, "g", CHANGED)
            assert await is_filtered(conn)
    assert not logged(caplog, "remove a filter")


async def test_a_group_without_a_filter_is_updated(caplog):
    with switched_on("22.10", name="22.10.3", updates_remove_filters=True):
        async with open_over_grpc("22.10") as (_, conn):
            for stream in (ALL, "s"):
                await conn.create_persistent(stream, "plain")
                await conn.update_persistent(stream, "plain", CHANGED)
            for _ in range(2):
                await conn.ensure_persistent(ALL, "g", filter=WANTED, update=True)
            assert not logged(caplog, "remove a filter")
            # This user may update a group, but may not see its filter.
            await conn.update_persistent(ALL, "plain", CHANGED, credentials=OPS)
            assert logged(caplog, "it is unknown whether group 'plain'")


async def ensure_together(conn, group, filters, **options):
    async def ensure(filter):
        created.append(await conn.ensure_persistent(ALL, group, filter=filter, **options))

    created = []
    async with trio.open_nursery() as nursery:
        for chosen in filters:
            nursery.start_soon(ensure, chosen)
    assert sum(created) == 1


@pytest.mark.parametrize("update", [False, True])
@pytest.mark.parametrize("version", ["22.10", "26.1"])
async def test_replicas_wait_until_the_group_is_stored(caplog, version, update):
    with switched_on(version, stores_groups_after=0.3):
        async with open_over_grpc(version) as (_, conn):
            # Before the first group, the stream with the list is missing too.
            for group in ("first", "second"):
                with trio.fail_after(0.5):
                    await ensure_together(conn, group, [WANTED] * 3, update=update)
            assert not logged(caplog, "exists and")
            await ensure_together(conn, "third", [WANTED, Filter.by_type("Other")], update=update)
            assert len(logged(caplog, "but you asked for")) == 1


async def test_the_wait_for_the_entry_ends(caplog):
    async with open_over_grpc() as (_, conn):
        await conn.create_persistent(ALL, "g", filter=WANTED)
        await conn.append("$persistentSubscriptionConfig", NewEvent.json("PersistentConfig1", {"entries": []}))
        with trio.fail_after(2.1):
            assert not await conn.ensure_persistent(ALL, "g", filter=WANTED)
    assert logged(caplog, "has no entry for the group")


@pytest.mark.parametrize("version", ["26.1"])
@pytest.mark.server
async def test_replicas_that_start_together_get_no_false_warning(conn, node, caplog):
    if not node.settings.grpc:
        pytest.skip("groups on $all need gRPC")
    for number in range(5):
        group = unique(f"g{number}")
        await ensure_together(conn, group, [WANTED] * 3)
        await conn.delete_persistent(ALL, group)
    assert not logged(caplog, "of $all exists")
