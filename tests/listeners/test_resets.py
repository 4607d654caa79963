"""After the reset of a projection, a listener on its stream gets every event again, and says so."""

import json
import logging

import pytest
import trio

from tests.checkpoints.models import until
from tests.sessions.steps import TCP
from tests.support.listening import listen, running
from trio_extreme import (
    CheckpointError,
    MemoryCheckpoints,
    NewEvent,
    PostgresCheckpoints,
    StreamMetadata,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import open_node

STREAM = "$ce-order"


@pytest.fixture
async def node(version, autojump_clock):
    async with open_node(port=None, version=version, projections=True) as opened:
        yield opened


@pytest.fixture
async def admin(node):
    async with open_admin(node.settings, connect=node.connect) as opened:
        yield opened


async def place(conn, node):
    for order in range(3):
        await conn.append(f"order-{order}", NewEvent("Placed"))
    await node.wait_for_projections()


async def reset(admin, node):
    await admin.reset_projection("$by_category")
    await node.wait_for_projections()


async def catch_up(conn, listener):
    await listener.reached(await conn.last_number(STREAM))


def levels(caplog):
    return [record.levelno for record in caplog.records if "reset" in record.getMessage()]


@pytest.mark.parametrize("options", [{}, {"resolve_links": False, "page_size": 1}])
async def test_each_reset_is_one_error_and_the_listener_goes_on(conn, node, admin, seen, caplog, *, options):
    await place(conn, node)
    async with running(listener := listen(conn, seen, STREAM, **options)):
        await admin.disable_projection("$by_category")
        await admin.enable_projection("$by_category")
        await place(conn, node)
        await catch_up(conn, listener)
        assert (levels(caplog), listener.status.last_error) == ([], None)
        for count in 1, 2:
            await reset(admin, node)
            await catch_up(conn, listener)
            assert levels(caplog) == [logging.ERROR] * count
    assert len(seen.checkpoints) == 18
    assert isinstance(listener.status.last_error, CheckpointError)
    assert "call rebuild()" in str(listener.status.last_error)


async def test_a_reset_during_a_pause_is_an_error(conn, node, admin, seen, caplog):
    await place(conn, node)
    async with running(listener := listen(conn, seen, STREAM)):
        await catch_up(conn, listener)
        await listener.pause()
        await reset(admin, node)
        listener.resume()
        await catch_up(conn, listener)
    assert levels(caplog) == [logging.ERROR]


async def test_a_reset_between_two_processes_is_one_warning(conn, node, admin, seen, caplog):
    async def run(store):
        async with running(listener := listen(conn, seen, STREAM, checkpoints=store)):
            await catch_up(conn, listener)

    await place(conn, node)
    await run(store := MemoryCheckpoints())
    await reset(admin, node)
    await run(store)
    assert levels(caplog) == [logging.WARNING]
    # Neither the next start nor a new listener has anything to report.
    await place(conn, node)
    await run(store)
    await run(MemoryCheckpoints())
    assert levels(caplog) == [logging.WARNING]


@pytest.mark.postgres
async def test_partitions_report_a_reset_once(dsn, seen, caplog):
    async with (
        open_node(port=None, version=TCP, projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
        open_admin(node.settings, connect=node.connect) as admin,
    ):
        await place(conn, node)
        async with running(listener := listen(conn, seen, STREAM, checkpoints=PostgresCheckpoints(dsn), partitions=4)):
            await catch_up(conn, listener)
            await reset(admin, node)
            await until(lambda: len(seen.checkpoints) == 6)
            await trio.sleep(1)
            assert "was reset" in str(listener.status.last_error)
    assert levels(caplog) == [logging.ERROR]


# --- a projection that is deleted and created again


def links(projection):
    metadata = json.dumps({"$v": f"{projection}:-1:1:4"}).encode()
    return [NewEvent("$>", f"0@order-{number}".encode(), metadata=metadata) for number in range(3)]


@pytest.mark.parametrize(
    ("when", "second", "level"),
    [("running", 15, logging.ERROR), ("stopped", 15, logging.WARNING), ("running", 12, None), ("expired", 12, None)],
)
async def test_another_projection_id_is_reported_like_a_reset(conn, node, seen, caplog, *, when, second, level):
    async def create_again():
        if when == "expired":
            await conn.set_metadata("large", StreamMetadata(max_count=3))
        else:
            await conn.delete_stream("large", expected=2)
        await conn.append("large", links(second))

    await place(conn, node)
    await conn.append("large", links(12))
    store = MemoryCheckpoints()
    async with running(listener := listen(conn, seen, "large", checkpoints=store)):
        await listener.reached(2)
        if when == "running":
            await create_again()
            await listener.reached(5)
    if when != "running":
        await create_again()
        async with running(listener := listen(conn, seen, "large", checkpoints=store)):
            await listener.reached(5)
    assert [record.levelno for record in caplog.records if "created again" in record.getMessage()] == [level] * bool(
        level
    )
    assert isinstance(listener.status.last_error, CheckpointError) == (level == logging.ERROR)
    assert seen.checkpoints == list(range(6))
