"""`patch(handler, atomic=True)`: one transaction, from any process."""

import sqlite3
from functools import partial

import pytest
import trio

from tests.sessions.steps import always_both_protocols
from tests.support.bank import SETUP, TABLE, Bank
from tests.support.checkpoint_texts import without_id
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from tests.support.read_models import AlchemyModel, SqliteModel
from trio_extreme import (
    ALL,
    END,
    STOP,
    CheckpointError,
    Filter,
    Handlers,
    InvalidArgument,
    ListenerState,
    NewEvent,
    SqliteCheckpoints,
    StreamMetadata,
    open_connection,
)
from trio_extreme.checkpoints.threads import run_inline
from trio_extreme.embedded import open_node

CHECKPOINTS = "SELECT * FROM trio_extreme_checkpoints"


@pytest.fixture
def model(path):
    return SqliteModel(path)


@pytest.fixture
def make(conn, model):
    """A function that returns another replica of the listener."""
    return lambda stream="people", **options: listen(conn, model.insert, stream, checkpoints=model.store(), **options)


@pytest.fixture
def bank(conn, model, path):
    return Bank(conn, partial(SqliteCheckpoints, path, setup=SETUP), model.query)


async def shift(event, db):
    db.defer("UPDATE seen SET number = number + 100 WHERE number = ?", [event.number])


async def fill(conn, listener, count=3):
    async with running(listener):
        await listener.reached(await conn.append("people", new_events(count)))


@always_both_protocols
@pytest.mark.parametrize("place", ["active", "paused", "standby", "script"])
async def test_it_works_in_any_replica_and_in_a_script(conn, make, model, place):
    active = make(standby=True)
    standby = make(standby=True)
    async with running(active), running(standby):
        await active.reached(await conn.append("people", new_events(3)))
        if place == "paused":
            await active.pause()
        listener = {"standby": standby, "script": make()}.get(place, active)
        assert await listener.patch(shift, atomic=True) == 2
        assert (model.rows(), without_id(model.query(CHECKPOINTS))) == ([100, 101, 102], [("people", "2@people")])
        active.resume()
        await active.reached(await conn.append("people", new_events(1)))
    assert (model.rows(), active.status.handled, active.status.last_error) == ([3, 100, 101, 102], 4, None)


async def test_it_handles_the_events_from_first_to_the_stored_checkpoint(conn, make, model):
    await fill(conn, make(), 4)
    await conn.append("people", new_events(2))
    seen = Seen()
    assert await make(batch=10).patch(seen, 2, atomic=True) == 3
    assert seen.checkpoints == [2, 3]


@pytest.mark.parametrize("is_script", [False, True])
async def test_new_events_wait_and_no_change_is_visible_until_the_end(conn, make, model, is_script):
    async def slow(event, db):
        await db.execute("UPDATE seen SET number = number + 100 WHERE number = ?", [event.number])
        await conn.append("people", new_events(1))
        await trio.sleep(0.1 if is_script else 100)
        assert model.rows() == [0, 1]
        assert is_script or active.status.state is ListenerState.PATCHING

    async with running(active := make()):
        await active.reached(await conn.append("people", new_events(2)))
        await (make() if is_script else active).patch(slow, atomic=True)
        await active.reached(3)
    assert model.rows() == [2, 3, 100, 101]


async def test_it_waits_for_the_handler_of_its_own_listener_however_long_that_takes(conn, model):
    async def handle(event, db):
        await model.insert(event, db)
        await trio.sleep(100)

    await conn.append("people", new_events(2))
    async with running(listener := listen(conn, handle, checkpoints=model.store())):
        await trio.sleep(1)
        assert await listener.patch(shift, atomic=True) == 0
        await listener.reached(1)
    assert model.rows() == [1, 100]


@pytest.mark.parametrize("failure", ["exception", "deferred statement", "cancellation"])
async def test_a_failure_changes_nothing(conn, make, model, failure):
    async def fail(event, db):
        await db.execute("DELETE FROM seen WHERE number = ?", [event.number])
        if event.number == 2 and failure == "exception":
            raise KeyError
        if event.number == 2 and failure == "deferred statement":
            db.defer("SELECT * FROM missing")
        elif event.number == 2:
            await trio.sleep_forever()

    expected = {
        "exception": KeyError,
        "deferred statement": sqlite3.OperationalError,
        "cancellation": trio.TooSlowError,
    }
    async with running(listener := make()):
        await listener.reached(await conn.append("people", new_events(3)))
        with pytest.raises(expected[failure]), trio.fail_after(9):
            await listener.patch(fail, atomic=True)
        await listener.reached(await conn.append("people", new_events(1)))
    assert model.rows() == [0, 1, 2, 3]


async def test_stop_commits_what_the_handler_has_done(conn, make, model):
    async def stop(event, db):
        await shift(event, db)
        return STOP if event.number == 1 else None

    await fill(conn, make())
    await make().patch(stop, atomic=True)
    assert model.rows() == [2, 100, 101]


async def test_small_deferred_statements_are_sent_together(conn, make, model, path):
    async def run_sync(function, *args):
        calls.append(function)
        return await run_inline(function, *args)

    calls = []
    await fill(conn, make(batch=100), 100)
    await listen(conn, model.insert, checkpoints=SqliteCheckpoints(path, run_sync=run_sync)).patch(shift, atomic=True)
    assert model.rows() == list(range(100, 200))
    assert len(calls) < 50


async def test_deferred_statements_do_not_pile_up(conn, make, model, monkeypatch):
    handlers = Handlers()

    @handlers.otherwise
    async def large(event, db):
        db.defer("INSERT INTO seen VALUES (length(?))", ["x" * 2**20])

    monkeypatch.setattr("trio_extreme.checkpoints.sql.deferred._MAX_SIZE", 2**21)
    await fill(conn, make(), 4)
    await make().patch(handlers, atomic=True)
    assert model.rows()[4:] == [2**20] * 4


@always_both_protocols
async def test_one_stream_is_repaired_by_a_listener_with_another_filter(bank, caplog):
    async def repair(event, db):
        if event.number == 0:
            await db.execute("DELETE FROM booked WHERE stream = ?", [event.stream])
        await bank.book(event, db)
        streams.add(event.stream)

    streams = set()
    await bank.write(["a", "ab", "b"])
    async with running(listener := bank.listener()):
        await bank.catch_up(listener)
    stored = bank.query(CHECKPOINTS)
    bank.query("DELETE FROM booked WHERE stream = 'account-a' AND number = 1")
    await bank.write(["a"], 1)
    await bank.listener(filter=Filter.by_stream(regex="^account-a$")).patch(repair, atomic=True)
    assert (streams, bank.query(CHECKPOINTS)) == ({"account-a"}, stored)
    async with running(listener := bank.listener()):
        await bank.until_whole(listener)
    assert "another filter" not in caplog.text


@pytest.mark.parametrize("has_policy", [True, False])
async def test_dead_letters_are_not_applied_twice(bank, has_policy):
    bank.bad = {("account-a", 1)}
    await bank.write()
    async with running(listener := bank.listener()):
        await bank.catch_up(listener)
        patcher = listener if has_policy else bank.listener(on_error=None)
        with pytest.raises(CheckpointError, match=r"'balances' has dead letters \(2\), .* fix the handler"):
            await patcher.patch(seen := Seen(), atomic=True)
        bank.bad.clear()
        await bank.until_whole(listener)
        assert seen.checkpoints == []
        await patcher.patch(seen, atomic=True)
    assert len(seen.checkpoints) == 9


async def test_entries_that_are_gone_or_belong_to_another_listener_are_no_obstacle(bank):
    bank.bad = {("account-a", 2)}
    await bank.write()
    for name in ("balances", "other"):
        async with running(listener := bank.listener(name=name)):
            await bank.catch_up(listener)
    bank.query(f"UPDATE {TABLE} SET is_gone = 1 WHERE listener = 'balances'")  # noqa: S608 - a constant
    await bank.listener().patch(seen := Seen(), atomic=True)
    assert len(seen.checkpoints) == 9


async def test_a_script_with_a_wrong_name_or_stream_is_refused_and_stores_nothing(conn, make, model):
    await fill(conn, make())
    with pytest.raises(CheckpointError, match="has no checkpoint 'typo', so nothing was changed"):
        await make(name="typo").patch(shift, atomic=True)
    with pytest.raises(CheckpointError, match="belongs to a listener to 'people', not to 'others'"):
        await make("others", name="people").patch(shift, atomic=True)
    assert (model.rows(), without_id(model.query(CHECKPOINTS))) == ([0, 1, 2], [("people", "2@people")])


@pytest.mark.parametrize("options", [{}, {"start": END}], ids=["no checkpoint", "before the first event"])
async def test_a_listener_that_has_handled_nothing_has_nothing_to_patch(conn, make, model, options):
    async with running(listener := make(**options)):
        stored = model.query(CHECKPOINTS)
        assert await listener.patch(shift, atomic=True) is None
        assert model.query(CHECKPOINTS) == stored
        await listener.reached(await conn.append("people", new_events(1)))
    assert model.rows() == [0]


@pytest.mark.slow
@always_both_protocols
@pytest.mark.parametrize("stream", ["people", ALL])
async def test_it_waits_a_moment_for_a_server_that_is_behind_and_then_refuses(conn, make, model, version, stream):
    async def catch_up():
        await trio.sleep(4)
        await behind.append("people", events[2])

    events = new_events(3)
    options = {"filter": Filter.by_stream("people")} if stream == ALL else {}
    await conn.append("people", events[:2])
    async with running(listener := make(stream, **options)):
        await listener.reached(await conn.append("people", events[2]))
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings, connect=node.connect) as behind,
    ):
        await behind.append("people", events[:2])
        script = listen(behind, model.insert, stream, checkpoints=model.store(), **options)
        with pytest.raises(CheckpointError, match="the server has not come so far"), trio.fail_after(6):
            await script.patch(shift, atomic=True)
        assert model.rows() == [0, 1, 2]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(catch_up)
            await script.patch(shift, atomic=True)
    assert model.rows() == [100, 101, 102]


@always_both_protocols
async def test_a_checkpoint_at_the_end_of_the_log_is_not_past_the_server(conn, make):
    await conn.append("people", NewEvent("Placed"))
    async with running(make(ALL, start=END, filter=Filter.by_stream("people"))):
        pass
    await make(ALL, filter=Filter.by_stream("people")).patch(seen := Seen(), atomic=True)
    assert len(seen.checkpoints) == 1


@always_both_protocols
@pytest.mark.parametrize("change", ["deleted", "truncated"])
async def test_events_that_no_longer_exist_are_left_out(conn, make, model, change):
    await fill(conn, make())
    if change == "deleted":
        await conn.delete_stream("people", expected=2)
    else:
        await conn.set_metadata("people", StreamMetadata(truncate_before=2))
    assert await make().patch(shift, atomic=True) == 2
    assert model.rows() == ([0, 1, 2] if change == "deleted" else [0, 1, 102])


async def test_a_patch_that_hangs_is_logged_and_excludes_other_interventions(conn, make, model, caplog):
    await fill(conn, make())
    script = make()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(script.patch, Seen(seconds=lambda event: 100), 2, atomic=True))
        await trio.sleep(70)
        assert "for the handler of its patch, at <Event people/2" in caplog.text
        for call in (partial(script.patch, shift, atomic=True), partial(script.rebuild, model.clear)):
            with pytest.raises(trio.BusyResourceError, match="is being patched atomically; one at a time"):
                await call()


async def test_wrong_calls_are_refused(conn, make, model):
    async def handle(event, db):
        await listener.patch(shift, atomic=True)

    with pytest.raises(InvalidArgument, match="must be a transactional store for atomic=True"):
        await listen(conn, Seen()).patch(Seen(), atomic=True)
    await fill(conn, make())
    with pytest.raises(InvalidArgument, match="write async def"):
        await make().patch(lambda event, db: None, atomic=True)
    await conn.append("people", new_events(1))
    listener = listen(conn, handle, checkpoints=model.store())
    with pytest.raises(RuntimeError, match="the handler cannot call it"):
        await listener.run()


async def test_it_works_with_a_store_of_the_user(conn, path):
    model = AlchemyModel(f"sqlite:///{path}")
    await fill(conn, listen(conn, model.insert, checkpoints=model.store()))
    script = listen(conn, model.insert, checkpoints=model.store())
    assert await script.patch(model.insert, 1, atomic=True) == 2
    assert (model.rows(), without_id(model.query("SELECT * FROM checkpoints"))) == (
        [0, 1, 1, 2, 2],
        [("people", "2@people")],
    )


@always_both_protocols
@pytest.mark.parametrize("stream", ["people", ALL])
@pytest.mark.service_user
async def test_it_waits_for_a_server_that_is_down(conn, node, make, stream):
    options = {"filter": Filter.by_stream("people")} if stream == ALL else {}
    await fill(conn, make(stream, **options))
    node.faults.restart(down=200)
    await make(stream, **options).patch(seen := Seen(), atomic=True)
    assert len(seen.checkpoints) == 3
