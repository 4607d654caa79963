"""A listener says that it skips events which were hidden before it read them, and is quiet if it misses none."""

import logging
import re
from types import SimpleNamespace

import pytest
import trio

from tests.listeners.diagnostics.test_projection_resets import links, run_to_end
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, logged, running
from trio_extreme import (
    ALL,
    ANY,
    END,
    Filter,
    MemoryCheckpoints,
    PostgresCheckpoints,
    SqliteCheckpoints,
    open_admin,
    open_connection,
    run_listeners,
)
from trio_extreme.checkpoints.threads import run_inline
from trio_extreme.embedded import open_node
from trio_extreme.listeners.diagnostics.hidden_events import warn_of_hidden_events
from trio_extreme.listeners.diagnostics.projection_resets import ResetWatch
from trio_extreme.listeners.run_state import Run
from trio_extreme.listeners.waiting.stalls import Waits

PEOPLE = Filter.by_stream("people")


@pytest.fixture(params=["23.10", "26.1"])
def version(request):
    return request.param


@pytest.fixture
async def node(version, autojump_clock):
    async with open_node(port=None, version=version, projections=True) as opened:
        yield opened


def gaps(caplog):
    records = [each for each in caplog.records if getattr(each, "trio_extreme_code", None) == "hidden-events"]
    return [tuple(map(int, re.search(r"events (\d+) to (\d+)", each.getMessage()).groups())) for each in records]


async def work(listener):
    async with run_listeners(listener):
        await listener.catch_up()


@pytest.mark.parametrize("how", ["max_count", "truncate_before", "deletion"])
async def test_events_that_are_hidden_while_the_listener_is_stopped(conn, seen, caplog, how):
    listener = listen(conn, seen)
    await conn.append("people", new_events(2))
    await work(listener)
    await conn.append("people", new_events(4))
    if how == "deletion":
        await conn.delete_stream("people", expected=ANY)
    else:
        await conn.update_metadata("people", **{how: 2 if how == "max_count" else 6})
    await conn.append("people", new_events(2))
    await trio.sleep(1)
    for _ in range(2):
        await work(listener)
    assert (seen.checkpoints, gaps(caplog)) == ([0, 1, 6, 7], [(2, 5)])


async def test_each_run_warns_once(conn, seen, caplog):
    await conn.update_metadata("people", max_count=1)
    listener = listen(conn, seen)
    for _ in range(2):
        async with running(listener):
            await listener.reached(await conn.append("people", new_events(1)))
            for _ in range(2):
                await listener.pause()
                written = await conn.append("people", new_events(2))
                listener.resume()
                await listener.reached(written)
    assert gaps(caplog) == [(1, 1), (6, 6)]


async def test_a_higher_limit_prevents_the_next_gap(conn, seen, caplog):
    listener = listen(conn, seen)
    for max_count, count in (2, 1), (2, 3), (10, 3):
        await conn.update_metadata("people", max_count=max_count)
        await conn.append("people", new_events(count))
        await work(listener)
    assert (seen.checkpoints, gaps(caplog)) == ([0, 2, 3, 4, 5, 6], [(1, 1)])


async def test_events_that_are_hidden_during_the_first_run(conn, node, seen, caplog):
    async with running(listener := listen(conn, seen, concurrency=4)):
        await listener.reached(await conn.append("people", new_events(2)))
        await listener.pause()
        written = await conn.append("people", new_events(5))
        await conn.update_metadata("people", truncate_before=5)
        listener.resume()
        await listener.reached(written)
    assert gaps(caplog) == [(2, 4)]


def test_a_gap_inside_a_list_is_found(caplog):
    events = [SimpleNamespace(checkpoint=number) for number in (3, 4, 8, 9)]
    source = SimpleNamespace(stream="people", rebuilt=-1, beginning=-1)
    warn_of_hidden_events(events, None, source, Run(Waits("it")), ResetWatch(source, "it", pytest.fail))
    assert gaps(caplog) == [(5, 7)]


@pytest.mark.parametrize(
    "options",
    [{}, {"start": 2}, {"start": END}, {"concurrency": 4, "page_size": 3}, {"stream": ALL, "filter": PEOPLE}],
)
async def test_a_listener_that_misses_nothing_is_quiet(conn, caplog, options):
    listener = listen(conn, Seen(seconds=lambda event: event.number % 3), **options)
    await conn.append("people", new_events(20))
    await conn.update_metadata("people", truncate_before=5)
    await work(listener)
    await conn.delete_stream("people", expected=ANY)
    await conn.append("people", new_events(20))
    await trio.sleep(1)
    await work(listener)
    assert listener.status.handled >= 20
    assert logged(caplog, logging.WARNING) == []


async def test_a_rebuild_begins_with_the_first_visible_event(conn, seen, caplog, path):
    async def clear(db):
        seen.checkpoints.clear()

    listener = listen(conn, seen, checkpoints=SqliteCheckpoints(path, run_sync=run_inline))
    await conn.append("people", new_events(4))
    await work(listener)
    await conn.update_metadata("people", truncate_before=2)
    await listener.rebuild(clear)
    await work(listener)
    assert (seen.checkpoints, gaps(caplog)) == ([2, 3], [])


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_the_reset_of_a_projection_is_reported_only_as_that(conn, node, seen, caplog, is_restarted):
    async def place():
        await conn.append("order-1", new_events(3))
        await node.wait_for_projections()

    async def place_and_reset():
        await place()
        async with open_admin(node.settings, connect=node.connect) as admin:
            await admin.reset_projection("$by_category")
        await node.wait_for_projections()

    store = MemoryCheckpoints()
    await place()
    async with running(listener := listen(conn, seen, "$ce-order", checkpoints=store)):
        await listener.catch_up()
        await listener.pause()
        await place_and_reset()
        if not is_restarted:
            listener.resume()
            await listener.catch_up()
    await work(listen(conn, seen, "$ce-order", checkpoints=store))
    assert seen.checkpoints == [0, 1, 2, *range(6, 12)]
    (report,) = logged(caplog, logging.WARNING) + logged(caplog, logging.ERROR)
    assert "reset" in report
    # After a restart, a reset cannot be told from the expiry of links that follow an earlier reset.
    assert ("If not, it skips the hidden links 3 to 5" in report) == is_restarted


async def test_links_that_expire_are_reported(conn, seen, caplog):
    store = MemoryCheckpoints()
    await conn.update_metadata("large", max_count=2)
    for _ in range(2):
        await conn.append("large", links(12))
        await run_to_end(conn, seen, store)
    assert gaps(caplog) == [(3, 3)]


@pytest.mark.postgres
@pytest.mark.slow
async def test_partitions_warn_once_and_not_for_those_that_are_idle(dsn, version, seen, caplog):
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        listener = listen(conn, seen, checkpoints=PostgresCheckpoints(dsn), partitions=4)
        await conn.update_metadata("people", max_count=2)
        for count in 3, 2, 6:
            await conn.append("people", new_events(count))
            await work(listener)
    assert (seen.checkpoints, gaps(caplog)) == ([1, 2, 3, 4, 9, 10], [(5, 8)])
