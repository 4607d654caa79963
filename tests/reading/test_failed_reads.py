"""A read that fails says nothing about the log, so consumers wait. `test_same_log.py` has every kind of consumer."""

import pytest
import trio

from tests.reading.outages import both_protocols, open_server, received
from tests.support.failing_reads import REASON, failing_reads
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, run_for
from tests.support.restored_server import open_servers
from trio_extreme import (
    ALL,
    CheckpointError,
    Filter,
    MemoryCheckpoints,
    NewEvent,
    Position,
    ServerError,
    open_connection,
    run_listeners,
)

pytestmark = pytest.mark.usefixtures("autojump_clock")

PEOPLE = Filter.by_stream("people")


@pytest.fixture
def store():
    return MemoryCheckpoints()


@both_protocols
@pytest.mark.parametrize("filter", [None, PEOPLE])
async def test_a_listener_waits_says_so_and_asks_again(version, filter, store, caplog):
    async with open_server(version) as (node, conn):
        await conn.append("people", new_events(2))
        await run_for(listen(conn, Seen(), ALL, checkpoints=store, filter=filter))
        written = await conn.append("people", new_events(1))
        seen = Seen()
        async with trio.open_nursery() as nursery:
            with failing_reads(node, lambda _: True):
                nursery.start_soon(run_for, listen(conn, seen, ALL, checkpoints=store, filter=filter), 200)
                await trio.sleep(100)
                assert seen.checkpoints == []
    assert seen.checkpoints == [written.position]
    warnings = [text for text in caplog.messages if REASON in text]
    assert len(warnings) == 2
    assert warnings[0].startswith("listener '$all' waits for the server")


@both_protocols
async def test_a_filtered_listener_continues_while_its_old_event_cannot_be_read(version, store, caplog):
    async with open_server(version) as (node, conn):
        await conn.append("people", new_events(1))
        archived = (await conn.append("pets", new_events(1))).position.commit
        await conn.append("pets", new_events(3))
        await run_for(listen(conn, Seen(), ALL, checkpoints=store, filter=PEOPLE))
        written = await conn.append("people", new_events(1))
        with failing_reads(node, lambda commit: commit < archived), trio.fail_after(30):
            async with run_listeners(listener := listen(conn, seen := Seen(), ALL, checkpoints=store, filter=PEOPLE)):
                await listener.reached(written)
    assert seen.checkpoints == [written.position]
    assert REASON in caplog.text


@both_protocols
async def test_a_failed_read_of_the_last_event_hides_no_restore(version, store):
    async with open_servers(version) as servers:
        await run_for(listen(servers.conn, Seen(), ALL, checkpoints=store, filter=PEOPLE))
        await servers.overwrite()
        await servers.restore()
        until = trio.current_time() + 5
        with failing_reads(servers.restored, lambda _: trio.current_time() < until), pytest.raises(CheckpointError):
            await run_for(listen(servers.conn, seen := Seen(), ALL, checkpoints=store, filter=PEOPLE), 60)
    assert seen.checkpoints == []


@pytest.mark.parametrize("is_restored", [False, True])
async def test_without_a_reason_only_a_lasting_failure_counts(is_restored):
    """Before 24.10, gRPC has one text for an I/O error and for a position inside a record."""
    async with open_servers("23.10") as servers:
        await servers.grow(5)
        *_, last = [event async for event in servers.conn.read_all()]
        await servers.conn.append("people", NewEvent("Born"))
        node = servers.restored if is_restored else servers.original
        settings = node.settings.replace(grpc=True, port=node.http_port, tls=False)
        until = trio.current_time() + 5
        async with (
            open_connection(settings, connect=node.connect) as conn,
            conn.subscribe_all(after=last.position) as events,
        ):
            with failing_reads(node, lambda _: trio.current_time() < until, grpc=True):
                if is_restored:
                    with pytest.raises(CheckpointError, match="another log"):
                        await received(events)
                else:
                    assert await received(events) == [4]


@pytest.mark.parametrize(("grown", "seconds"), [(0, 0), (5, 10)], ids=["past the end", "inside a record"])
@pytest.mark.parametrize("consumer", ["running", "restarted", "reached"])
async def test_without_a_reason_a_listener_waits_once_at_most(consumer, grown, seconds, store):
    async def consume():
        async with run_listeners(listener := listen(servers.conn, Seen(), ALL, checkpoints=store, filter=PEOPLE)):
            await listener.catch_up()
            if consumer == "running":
                scope.deadline = trio.current_time() + seconds + 2
                await servers.restore()
                await trio.sleep_forever()
        await servers.restore()
        scope.deadline = trio.current_time() + seconds + 2
        listener = listen(servers.conn, Seen(), ALL, checkpoints=store, filter=PEOPLE)
        await (listener.reached(Position(0, 0)) if consumer == "reached" else listener.run())

    async with open_servers("23.10", grpc=True) as servers:
        await servers.grow(grown)
        with trio.fail_after(100) as scope, pytest.raises(CheckpointError):
            await consume()


@both_protocols
async def test_a_start_inside_a_record_is_no_checkpoint_of_another_log(version):
    async with open_server(version) as (_, conn):
        inside = (await conn.append("people", new_events(1))).position.commit + 7
        await conn.append("people", new_events(2))
        async with conn.subscribe_all(start=Position(inside, inside)) as events:
            with pytest.raises(ServerError, match="is that the position of an event"):
                await received(events)
