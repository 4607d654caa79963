"""After the reset of a projection, a listener on its stream gets every event again, and says so."""

import json
import logging
import re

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
    SqliteCheckpoints,
    StreamMetadata,
    open_admin,
    open_connection,
)
from trio_extreme.checkpoints.threads import run_inline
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


# --- which links are compared


def plain():
    return NewEvent("Emitted", metadata=links(99)[0].metadata)


def reports(caplog):
    return [record.getMessage() for record in caplog.records if "the projection that writes" in record.getMessage()]


async def run_to_end(conn, seen, store, stream="large", **options):
    async with running(listener := listen(conn, seen, stream, checkpoints=store, resolve_links=False, **options)):
        await listener.reached(await conn.last_number(stream))


async def nothing(db):
    pass


@pytest.mark.parametrize("is_rebuilt", [False, True])
async def test_a_change_inside_the_first_page_is_reported(conn, seen, caplog, path, is_rebuilt):
    await conn.append("large", links(12) + links(15))
    store = SqliteCheckpoints(path, run_sync=run_inline)
    if is_rebuilt:
        await listen(conn, seen, "large", checkpoints=store).rebuild(nothing)
    await run_to_end(conn, seen, store)
    assert len(reports(caplog)) == 1


async def test_a_change_just_after_the_first_link_is_reported(conn, seen, caplog):
    store = MemoryCheckpoints()
    for appended in links(12)[:1], links(15):
        await conn.append("large", appended)
        await run_to_end(conn, seen, store)
    assert len(reports(caplog)) == 1


async def test_a_rebuild_does_not_report_the_same_change_again(conn, seen, caplog, path):
    await conn.append("large", links(12) + links(15))
    store = SqliteCheckpoints(path, run_sync=run_inline)
    async with running(listener := listen(conn, seen, "large", checkpoints=store, resolve_links=False)):
        await listener.reached(5)
        await listener.rebuild(nothing)
        await seen.wait_for(12)
    assert len(reports(caplog)) == 1


async def test_events_that_are_not_links_are_no_change_and_hide_none(conn, seen, caplog):
    await conn.append("large", [plain(), *links(12)])
    async with running(listener := listen(conn, seen, "large", resolve_links=False)):
        await listener.reached(await conn.append("large", plain()))
        await listener.reached(await conn.append("large", links(12)))
        assert reports(caplog) == []
        await listener.reached(await conn.append("large", links(15)))
    assert len(reports(caplog)) == 1


@pytest.mark.parametrize(
    ("following", "truncate_before", "expected"),
    [
        (links(12), 2, None),
        (links(12), 3, "may have been deleted and created again .* follows a deletion"),
        ([plain(), *links(12)[:2]], 2, "may have been reset .* follows a reset"),
    ],
)
async def test_the_warning_if_the_link_at_the_checkpoint_is_gone(
    conn, seen, caplog, *, following, truncate_before, expected
):
    await conn.append("large", links(12))
    await run_to_end(conn, seen, store := MemoryCheckpoints())
    await conn.append("large", following)
    await conn.set_metadata("large", StreamMetadata(max_count=3, truncate_before=truncate_before))
    await run_to_end(conn, seen, store)
    assert [bool(re.search(expected or "", text)) for text in reports(caplog)] == [True] * bool(expected)


@pytest.mark.parametrize(("stream", "seconds"), [("large", 5), (STREAM, 0)])
async def test_the_events_wait_five_seconds_for_that_link_unless_it_needs_no_look(
    conn, node, seen, monkeypatch, *, stream, seconds
):
    async def hang(*_, **__):
        await trio.sleep_forever()

    store = MemoryCheckpoints()
    monkeypatch.setattr(conn, "read_event", hang)
    for _ in range(2):
        await place(conn, node)
        await conn.append("large", links(12))
        began = trio.current_time()
        await run_to_end(conn, seen, store, stream)
    assert round(trio.current_time() - began) == seconds
