"""The index is read again only if it may be wrong, and is then right again without a step of the operator."""

import json
import logging

import pytest
import trio

from tests.sessions.steps import GRPC, TCP
from tests.support.listening import logged
from tests.support.loans import (
    DAY,
    HOUR,
    START,
    TYPES,
    Dropped,
    Library,
    Planned,
    decide,
    due,
    in_sqlite,
    keeping_time,
    make_loans,
    problem_of,
)
from tests.support.restored_server import open_servers
from trio_extreme import ANY, CheckpointError, NewAppend, NewEvent, idempotency_key, run_listeners


def earlier(state):
    return (at := due(state)) and at - HOUR


async def plan_many(library, count):
    """Give loan 0 the nearest deadline, and write it in the middle."""
    order = sorted(range(count), key=lambda loan: (loan + count // 2) % count)
    events = {loan: TYPES.encode(Planned("return", START + DAY + loan // 3 * HOUR)) for loan in order}
    await library.conn.append_many([NewAppend(f"loan-{loan}", event, ANY) for loan, event in events.items()])


async def test_a_restart_and_a_takeover_read_no_stream(library, monkeypatch):
    await plan_many(library, 5)
    await library.run_once()
    library.note_reads(monkeypatch)
    async with trio.open_nursery() as nursery:
        await nursery.start(library.deadlines().run)
        async with library.running(decide=lambda *_: []) as standby:
            nursery.cancel_scope.cancel()
            with trio.CancelScope(shield=True):
                await trio.sleep(5)
                await standby.settle()
                assert standby.status["listeners"][0]["state"] == "live"
    assert library.reads == []


async def test_a_deploy_that_changes_due_needs_no_step(library):
    await library.plan(1, HOUR)
    await library.plan(2, HOUR, "fine")
    await library.plan(3, -365 * DAY, "fine")
    await library.run_once(due=lambda state: state["return"] + 9 * DAY if "return" in state else None)
    async with library.running() as running:
        await library.expect()
        library.time += HOUR
        await library.expect("1 return", "2 fine")
        assert "1 held" in problem_of(running)


async def test_a_sweep_begins_with_the_nearest_deadlines_and_resumes_after_a_restart(library, monkeypatch):
    await library.write("idle", Dropped("return"))
    await plan_many(library, 450)
    await library.run_once()
    library.note_reads(monkeypatch)
    # The same results from other code.
    same = lambda state: due(state)  # noqa: E731, PLW0108
    version = "CAST(xmin AS text)" if library.dsn else "due"
    rows = f"SELECT stream, {version} FROM trio_extreme_deadlines WHERE state <> 'head' ORDER BY 1"  # noqa: S608
    before = library.query(rows)
    async with library.running(due=same):
        await trio.sleep(1.5)
    assert 100 <= len(library.reads) <= 210
    assert max(map(int, library.reads)) < len(library.reads) + 3
    await library.run_once(due=same)
    assert library.reads[-1] == "idle"
    assert sorted(library.reads) == sorted(["idle", *map(str, range(450))])
    assert library.query(rows) == before


async def test_a_rollback_during_a_sweep_corrects_the_rows_that_were_swept(library):
    await plan_many(library, 250)
    await library.run_once(due=earlier)
    before = await library.deadlines().entries()
    async with library.running():
        await trio.sleep(0.5)
    assert await library.deadlines().entries() != before
    await library.run_once(due=earlier)
    assert await library.deadlines().entries() == before


@in_sqlite
async def test_a_sweep_ends_and_is_repeated_if_another_release_writes_meanwhile(library, monkeypatch):
    """As in a store without locks. If the sweep began again each time, it would never get to the last streams."""
    await plan_many(library, 250)
    await library.run_once()
    library.note_reads(monkeypatch)
    async with library.running(due=earlier) as running:
        await trio.sleep(1.5)
        ((head,),) = library.query("SELECT stream FROM trio_extreme_deadlines WHERE state = 'head'")
        other = json.dumps(json.loads(head) | {"code": "other"})
        library.query(f"UPDATE trio_extreme_deadlines SET stream = '{other}' WHERE state = 'head'")  # noqa: S608
        await running.settle()
    assert library.reads.count("0") == 2
    assert library.reads.index("249") < len(library.reads) - library.reads[::-1].index("0")


@in_sqlite
async def test_a_new_index_reads_the_most_recent_streams_first(library, monkeypatch):
    for loan in range(200):
        await library.plan(loan, DAY)
        await trio.sleep(1)
    library.note_reads(monkeypatch)
    await library.run_once()
    assert "199" in library.reads[:64]
    assert "0" in library.reads[-72:]


async def test_a_rebuild_or_a_new_database_fires_nothing_again(library):
    async with run_listeners(deadlines := library.deadlines()) as running:
        for loan in 1, 2, 3:
            await library.plan(loan, loan * HOUR)
        await library.skip_to(HOUR, running)
        await deadlines.rebuild()
        await library.expect("1 return")
        library.query("DELETE FROM trio_extreme_deadlines WHERE state = 'waiting'")
        await library.deadlines().rebuild()
        await library.skip_to(2 * HOUR, running)
        assert await library.fired() == ["1 return", "2 return"]
    library.time += HOUR
    await library.run_once(store=library.store("b"))
    assert await library.fired() == ["1 return", "2 return", "3 return"]


@pytest.mark.parametrize(
    "damage",
    [
        ["DROP TABLE trio_extreme_deadlines"],
        ["DELETE FROM trio_extreme_deadlines"],
        ["DELETE FROM trio_extreme_checkpoints"],
        ["DELETE FROM trio_extreme_deadlines", "INSERT INTO trio_extreme_deadlines SELECT * FROM backup"],
    ],
    ids=["dropped", "emptied", "no checkpoint", "older than the checkpoint"],
)
async def test_a_damaged_index_is_built_again(library, damage):
    await library.plan(1, HOUR)
    await library.run_once()
    library.query("CREATE TABLE backup AS SELECT * FROM trio_extreme_deadlines")
    await library.plan(2, HOUR)
    await library.run_once()
    for statement in damage:
        library.query(statement)
    library.time += HOUR
    await library.run_once()
    assert await library.fired() == ["1 return", "2 return"]


async def test_the_table_can_be_dropped_while_the_service_runs(library):
    async with library.running() as running:
        await library.plan(1, HOUR)
        await running.settle()
        library.query("DROP TABLE trio_extreme_deadlines")
        library.time += HOUR
        await library.expect("1 return", after=10)


async def test_a_newer_format_is_refused_until_a_rebuild(library):
    await library.plan(1, HOUR)
    await library.run_once()
    library.query("""UPDATE trio_extreme_deadlines SET stream = '{"format": 2}' WHERE state = 'head'""")
    with pytest.raises(CheckpointError, match=r"format 2.* call rebuild"):
        await library.run_once()
    await library.deadlines().rebuild()
    await library.run_once()
    assert await library.states() == {"1": "waiting"}


async def test_a_wider_prefix_finds_the_older_streams(library):
    await library.plan("a-1", HOUR)
    await library.plan("b-1", HOUR)
    await library.run_once(prefix="loan-b-")
    library.time += HOUR
    await library.run_once()
    assert await library.fired() == ["a-1 return", "b-1 return"]


async def test_replicas_with_and_without_a_common_lock_fire_once(library):
    for loan in range(60):
        await library.plan(loan, HOUR if loan < 40 else 3 * HOUR)
    is_over = trio.Event()

    async def serve(task_status):
        async with library.running(), library.running(store=library.store("b")):
            task_status.started()
            await is_over.wait()

    async with trio.open_nursery() as nursery:
        await nursery.start(serve)
        async with library.running() as standby:
            assert standby.status["listeners"][0]["state"] == "waiting"
            library.time += 2 * HOUR
            await library.expect(*(f"{loan} return" for loan in range(40)))
            is_over.set()
            library.time += 2 * HOUR
            await library.expect(*(f"{loan} return" for loan in range(60)), after=5)


@pytest.fixture
async def restorable(version, database, tmp_path, autojump_clock, monkeypatch):
    """Two servers with the same two loans, and a library on the first."""
    async with open_servers(version) as servers, keeping_time(database, autojump_clock, monkeypatch):
        await servers.writer.append("people", [event async for event in _copies(servers.conn, "people", 2)])
        for loan in 1, 2:
            event = TYPES.encode(Planned("return", START + HOUR))
            for conn in servers.conn, servers.writer:
                await conn.append(f"loan-{loan}", event)
        yield servers, Library(servers.conn, tmp_path, database)


async def _copies(conn, stream, start):  # noqa: ASYNC900 - it is read to its end
    async for event in conn.read_stream(stream, start=start):
        yield NewEvent(event.type, event.data, event.metadata, id=event.id, is_json=event.is_json)


@pytest.mark.parametrize("version", [GRPC, TCP])
@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("new_events", [0, 30])
async def test_a_restore_of_the_server_fires_what_it_has_lost(restorable, is_running, new_events, caplog):
    servers, library = restorable

    async def restore():
        if new_events:
            await servers.grow(new_events)
        await make_loans(servers.writer).decide("loan-4", lambda _: [Planned("new", START + HOUR)])
        await servers.restore()

    async with library.running() as running:
        await library.write(2, Dropped("return"))
        await library.plan(3, 2 * HOUR, "lost")
        await library.skip_to(HOUR, running)
        assert await library.fired() == ["1 return"]
        if is_running:
            await restore()
            await library.expect("1 return", "2 return", "4 new", after=30)
            assert (running.is_ready, problem_of(running)) == (True, None)
    if not is_running:
        await restore()
    await library.run_once()
    assert (await library.fired(), await library.states()) == (["1 return", "2 return", "4 new"], {})
    assert len([text for text in logged(caplog, logging.WARNING) if "as after a restore" in text]) == 1


@pytest.mark.parametrize("version", [GRPC, TCP])
async def test_a_deadline_that_fires_again_after_a_restore_keeps_its_idempotency_key(restorable):
    servers, library = restorable

    async def fire():
        await library.run_once()
        return [idempotency_key(await library.conn.read_event(f"loan-{loan}", 1), "mail") for loan in (1, 2)]

    library.time = START + HOUR
    before = await fire()
    await servers.restore()
    assert await library.fired() == []
    assert (await fire(), len(set(before))) == (before, 2)


async def test_a_restore_that_loses_only_events_after_the_checkpoint_loses_no_deadline(restorable):
    """The checkpoint fits the restored server, so the index must not know of the lost events."""
    servers, library = restorable
    await library.run_once()
    library.time += HOUR

    def stop_and_decide(state, now):
        nursery.start_soon(deadlines.pause)
        return decide(state, now)

    servers.original.faults.delay(0.1)
    async with trio.open_nursery() as nursery, run_listeners(deadlines := library.deadlines(decide=stop_and_decide)):
        await library.expect("1 return", "2 return")
    await servers.restore()
    await library.run_once()
    assert await library.fired() == ["1 return", "2 return"]


@in_sqlite
async def test_a_read_that_lags_behind_the_index_is_repeated(library):
    await library.plan(1, HOUR)
    await library.run_once()
    library.query("UPDATE trio_extreme_deadlines SET event_number = 1, state = 'changed' WHERE state = 'waiting'")
    assert "StreamBehindIndex" in await library.run_once()
