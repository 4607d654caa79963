"""After the reset of a projection, a listener on its stream gets every event again, and says so."""

import logging

import pytest
import trio

from tests.checkpoints.models import until
from tests.sessions.steps import TCP
from tests.support.listening import listen, running
from trio_extreme import CheckpointError, MemoryCheckpoints, NewEvent, PostgresCheckpoints, open_admin, open_connection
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
