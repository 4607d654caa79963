"""`Listener.catch_up` waits for the events that exist, in whichever replica they are handled."""

import logging
import re

import pytest
import trio

from tests.support.apis import each_api
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from trio_extreme import (
    ALL,
    ANY,
    END,
    DeadLetter,
    Filter,
    MemoryCheckpoints,
    PostgresCheckpoints,
    SqliteCheckpoints,
    StreamMetadata,
    SubscriptionDropped,
    run_listeners,
)
from trio_extreme.embedded import run_inline

LOG = {"stream": ALL, "filter": Filter.by_stream("people")}

each_source = pytest.mark.parametrize("source", [{}, LOG], ids=["stream", "log"])
each_role = pytest.mark.parametrize("role", ["active", "standby", "never started"])


async def start_replicas(nursery, role, conn, handle, **options):
    """Start the active replica, and return a listener that has the role."""
    options.setdefault("checkpoints", MemoryCheckpoints())
    active = listen(conn, handle, standby=True, **options)
    other = listen(conn, handle, standby=True, **options)
    await nursery.start(active.run)
    if role == "standby":
        await nursery.start(other.run)
    return active if role == "active" else other


async def assert_catches_up(listener):
    with trio.fail_after(100):
        await listener.catch_up()


@each_source
@each_role
async def test_it_returns_although_events_are_written_faster_than_they_are_handled(conn, source, role):
    async def keep_writing():
        while True:
            await trio.sleep(0.1)
            await conn.append("people", new_events(1))

    seen = Seen(seconds=lambda _: 0.2)
    await conn.append("people", new_events(5))
    async with trio.open_nursery() as nursery:
        listener = await start_replicas(nursery, role, conn, seen, **source)
        nursery.start_soon(keep_writing)
        await assert_catches_up(listener)
        # At least nine events were written while the first five were handled.
        assert 5 + 9 <= len(seen.checkpoints) < await conn.last_number("people")
        nursery.cancel_scope.cancel()


@each_source
@each_role
@pytest.mark.parametrize("history", ["empty", "other streams", "deleted", "truncated", "before the start"])
async def test_it_returns_if_there_is_nothing_to_handle(conn, seen, source, role, history):
    if history != "empty":
        await conn.append("pets" if history == "other streams" else "people", new_events(2))
    if history == "deleted":
        await conn.delete_stream("people", expected=ANY)
    elif history == "truncated":
        await conn.set_metadata("people", StreamMetadata(truncate_before=2))
    options = {"start": END} if history == "before the start" else {}
    async with trio.open_nursery() as nursery:
        await assert_catches_up(await start_replicas(nursery, role, conn, seen, **source, **options))
        nursery.cancel_scope.cancel()


@each_source
async def test_it_waits_while_no_replica_has_handled_the_first_event(conn, seen, source):
    await conn.append("people", new_events(1))
    with pytest.raises(trio.TooSlowError), trio.fail_after(5):
        await listen(conn, seen, **source).catch_up()


@each_role
async def test_a_long_build_logs_its_progress_every_ten_seconds(conn, role, caplog):
    caplog.set_level(logging.INFO, "trio_extreme.listeners")
    await conn.append("people", new_events(12))
    async with trio.open_nursery() as nursery:
        listener = await start_replicas(nursery, role, conn, Seen(seconds=lambda _: 2.8))
        await listener.catch_up()
        await listener.catch_up()
        await trio.sleep(20)
        nursery.cancel_scope.cancel()
    records = [record for record in caplog.records if record.message.startswith("catch_up()")]
    assert {record.levelname for record in records} == {"INFO"}
    numbers = [[int(number) for number in re.findall(r"\d+", record.message)] for record in records]
    assert numbers == [[10, 2, 11], [20, 6, 11], [30, 9, 11]]


@pytest.mark.service_user
async def test_it_outlasts_an_outage_of_the_server(conn, node, caplog):
    caplog.set_level(logging.INFO, "trio_extreme.listeners")
    seen = Seen(seconds=lambda _: 1)
    await conn.append("people", new_events(3))
    listener = listen(conn, seen)
    async with running(listener):
        node.faults.restart(down=200)
        await listener.catch_up()
        assert seen.checkpoints == [0, 1, 2]
    assert "catch_up() of listener 'people' waits for the server" in caplog.text
    assert "the end is None" not in caplog.text


async def test_a_cancelled_wait_leaves_the_listeners_running_and_ready(conn):
    seen = Seen(seconds=lambda _: 1)
    await conn.append("people", new_events(5))
    listener = listen(conn, seen)
    async with run_listeners(listener) as service:
        with trio.move_on_after(2.5):
            await listener.catch_up()
        assert (service.is_ready, seen.checkpoints) == (True, [0, 1])
        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(listener.catch_up)
        assert seen.checkpoints == [0, 1, 2, 3, 4]


async def test_it_raises_if_the_listener_ends_first(conn):
    await conn.append("people", new_events(5))
    listener = listen(conn, Seen(seconds=lambda _: 1, stop_at=2))
    async with running(listener):
        with pytest.raises(SubscriptionDropped):
            await listener.catch_up()


async def test_a_handler_cannot_call_it(conn):
    async def handle(event):
        await listener.catch_up()

    await conn.append("people", new_events(1))
    listener = listen(conn, handle)
    with pytest.raises(RuntimeError, match=r"catch_up\(\) waits until the handler has returned"):
        await listener.run()


async def test_dead_letters_count_as_handled(conn, seen, path):
    seen.errors[1] = [KeyError()] * 100
    await conn.append("people", new_events(3))
    listener = listen(conn, seen, checkpoints=SqliteCheckpoints(path, run_sync=run_inline), on_error=DeadLetter())
    async with running(listener):
        await assert_catches_up(listener)
        assert (seen.checkpoints, len(await listener.dead_letters())) == ([0], 2)


async def test_a_pause_of_a_standby_does_not_pause_the_active_replica(conn, seen):
    async with trio.open_nursery() as nursery:
        standby = await start_replicas(nursery, "standby", conn, seen)
        await standby.pause()
        await conn.append("people", new_events(2))
        assert await seen.wait_for(2) == [0, 1]
        nursery.cancel_scope.cancel()


@pytest.mark.postgres
@each_role
@pytest.mark.parametrize("streams", [0, 12])
async def test_it_waits_for_all_partitions(event_store_connection, dsn, role, streams):
    conn = event_store_connection
    seen = Seen(seconds=lambda event: 0.1 if event.stream == "people-0" else 0)
    for number in range(streams):
        await conn.append(f"people-{number}", new_events(3))
    await conn.append("pets", new_events(1))
    options = {"checkpoints": PostgresCheckpoints(dsn), "partitions": 4}
    async with trio.open_nursery() as nursery:
        await assert_catches_up(await start_replicas(nursery, role, conn, seen, **LOG, **options))
        assert len(set(seen.checkpoints)) == 3 * streams
        nursery.cancel_scope.cancel()


@each_api
def test_each_api_has_it(face, event_store_server):
    numbers = []

    async def handle(event):
        with pytest.raises(RuntimeError, match="catch_up"):
            await face.do(listener.catch_up())
        numbers.append(event.number)

    async def main():
        nonlocal listener
        async with face.block(face.module.open_connection(event_store_server.settings)) as conn:
            await face.do(conn.append("people", new_events(50)))
            listener = face.module.Listener(conn, "people", face.function(handle), checkpoints=MemoryCheckpoints())
            async with face.block(face.module.run_listeners(listener)):
                await face.do(listener.catch_up())
                assert numbers == list(range(50))

    listener = None
    face.run(main())


async def test_it_leaves_the_store_to_a_listener_that_is_about_to_start(conn):
    class Counting(MemoryCheckpoints):
        loads = 0

        async def load(self, name):
            self.loads += 1
            return await super().load(name)

    store = Counting()
    listener = listen(conn, Seen(), checkpoints=store)
    await conn.append("people", new_events(3))
    async with trio.open_nursery() as service:
        async with trio.open_nursery() as callers:
            for _ in range(100):
                callers.start_soon(assert_catches_up, listener)
            await trio.sleep(0.1)
            assert store.loads == 0
            await service.start(listener.run)
        assert listener.status.place == 2
        service.cancel_scope.cancel()
