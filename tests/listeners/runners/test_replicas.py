"""What every transactional store promises: replicas, rebuilding, and errors of handlers."""

import json
from contextlib import suppress
from math import inf

import pytest
import trio

from tests.sessions.steps import always_both_protocols
from tests.support.checkpoint_texts import without_id
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from tests.support.read_models import AlchemyModel, PostgresModel, SqliteModel, until
from trio_extreme import (
    ALL,
    END,
    STOP,
    CheckpointError,
    Checkpoints,
    FileCheckpoints,
    Filter,
    InvalidArgument,
    ListenerState,
    MemoryCheckpoints,
    Park,
    Retry,
    Skip,
)
from trio_extreme.checkpoints import CheckpointMoved

POSTGRES = pytest.param("postgres", marks=pytest.mark.postgres)
with_a_lock = pytest.mark.parametrize("model", ["sqlite", POSTGRES], indirect=True)


@pytest.fixture(params=["sqlite", "sqlalchemy", POSTGRES])
def model(request, path, autojump_clock):
    if request.param != "postgres":
        return SqliteModel(path) if request.param == "sqlite" else AlchemyModel(f"sqlite:///{path}")
    autojump_clock.rate, autojump_clock.autojump_threshold = 1, inf
    return PostgresModel(request.getfixturevalue("dsn"))


def replica(conn, model, stream="people", handle=None, **options):
    return listen(conn, handle or model.insert, stream, checkpoints=model.store(), **{"standby": True, **options})


@always_both_protocols
@with_a_lock
async def test_one_replica_works_and_the_other_takes_over(conn, model):
    first, second = replica(conn, model), replica(conn, model)
    async with trio.open_nursery() as nursery:
        async with running(first):
            await nursery.start(second.run)
            await second.reached(await conn.append("people", new_events(20)))
            assert model.rows() == list(range(20))
            status = second.status
            assert (status.state, status.place, status.handled) == (ListenerState.WAITING, 19, 0)
            assert await second.pause() == 19
            second.resume()
            with pytest.raises(trio.BusyResourceError, match=r"is waiting; call patch\(\) on the active replica"):
                await second.patch(model.insert)
        await second.reached(await conn.append("people", new_events(5)))
        assert (first.status.handled, second.status.handled) == (20, 5)
        nursery.cancel_scope.cancel()
    assert model.rows() == list(range(25))


@with_a_lock
async def test_a_waiting_replica_does_not_reach_what_is_not_committed(conn, model):
    inserted, may_return = trio.Event(), trio.Event()

    async def handle(event, db):
        await model.insert(event, db)
        inserted.set()
        await may_return.wait()

    # With one store object, the waiting one asks through the connection of the other.
    store = model.store()
    first, second = (listen(conn, handle, checkpoints=store, standby=True) for _ in range(2))
    async with running(first), running(second):
        written = await conn.append("people", new_events(1))
        await inserted.wait()
        with pytest.raises(trio.TooSlowError), trio.fail_after(0.4):
            await second.reached(written)
        may_return.set()
        await second.reached(written)
        assert model.rows() == [0]


@pytest.mark.parametrize("kind", ["file", "memory"])
async def test_replicas_without_transactions_take_over_within_two_seconds(conn, path, kind, seen):
    memory = MemoryCheckpoints()
    first, second = (
        listen(conn, seen, ALL, checkpoints=store, standby=True, filter=Filter.by_stream("people"))
        for store in ([memory, memory] if kind == "memory" else [FileCheckpoints(path), FileCheckpoints(path)])
    )
    async with trio.open_nursery() as nursery:
        async with running(first):
            await nursery.start(second.run)
            await second.reached(await conn.append("people", new_events(3)))
            await second.reached(await conn.append("filtered out", new_events(1)))
            assert second.status.state is ListenerState.WAITING
        with trio.fail_after(2):
            await second.reached(await conn.append("people", new_events(2)))
        nursery.cancel_scope.cancel()
    assert (first.status.handled, second.status.handled, len(set(seen.checkpoints))) == (3, 2, 5)


async def test_one_replica_has_all_names_of_a_file(conn, path):
    ours, theirs = FileCheckpoints(path), FileCheckpoints(path)
    one, two = (listen(conn, Seen(), checkpoints=ours, name=name, standby=True) for name in ("one", "two"))
    three = listen(conn, Seen(), checkpoints=theirs, name="three", standby=True, adds_to={"three": []})
    written = await conn.append("people", new_events(1))
    async with trio.open_nursery() as nursery:
        async with running(one):
            async with running(two):
                await nursery.start(three.run)
                await two.reached(written)
            await trio.sleep(5)
            assert three.status.state is ListenerState.WAITING
        await three.reached(written)
        await three.pause()
        nursery.cancel_scope.cancel()
    assert without_id(json.loads(path.read_text())) == dict.fromkeys(["one", "two", "three"], "0@people")


async def test_standby_is_refused_for_a_store_without_a_lock(conn, seen, tmp_path):
    class Plain(Checkpoints):
        async def load(self, name): ...
        async def store(self, name, checkpoint): ...

    with pytest.raises(InvalidArgument, match="standby=True needs a store that can lock 'people' against other"):
        await listen(conn, seen, checkpoints=Plain(), standby=True).run()
    with pytest.raises(CheckpointError, match=r"file\.lock cannot be locked"):
        await listen(conn, seen, checkpoints=FileCheckpoints(tmp_path / "missing" / "file"), standby=True).run()


@pytest.mark.parametrize("model", ["sqlalchemy"], indirect=True)
async def test_a_replica_without_a_lock_gives_way_to_one_that_committed_first(conn, model):
    first, second = replica(conn, model), replica(conn, model, paused=True)
    async with running(second):
        async with running(first):
            await second.reached(await conn.append("people", new_events(3)))
            assert second.status.state is ListenerState.WAITING
        second.resume()
        await second.reached(await conn.append("people", new_events(3)))
    assert (model.rows(), second.status.handled) == (list(range(6)), 3)


@pytest.mark.parametrize("on_error", [None, Skip(), Park("parked")], ids=repr)
async def test_without_standby_a_checkpoint_that_another_has_moved_ends_the_listener(conn, model, on_error):
    store = model.store()

    async def careless(event, db):
        with suppress(CheckpointError):
            await model.insert(event, db)

    async def overtake():
        await until(lambda: listener.status.state is ListenerState.LIVE)
        async with store.begin("people") as db:
            await store.replace(db, "people", "0@people")
        await conn.append("people", new_events(2))

    listener = replica(conn, model, handle=careless, standby=False, on_error=on_error)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(overtake)
        with pytest.raises(CheckpointMoved, match="changed by another listener with the same name"):
            await listener.run()
    assert (model.rows(), await store.load("people"), await conn.last_number("parked")) == ([], "0@people", None)


@pytest.mark.parametrize("batch", [None, 3])
async def test_a_failing_event_is_rolled_back_and_parked(conn, model, batch):
    async def handle(given, db):
        await model.insert(given, db)
        numbers = [event.number for event in (given if batch else [given])]
        if 1 in numbers:
            await model.execute(db, "INSERT INTO once VALUES (1), (1)")
        return STOP if 3 in numbers else None

    model.query("CREATE TABLE once (number INTEGER UNIQUE)")
    await conn.append("people", new_events(4))
    listener = replica(conn, model, handle=handle, batch=batch, on_error=Retry(1, backoff=0, then=Park("parked")))
    await listener.run()
    assert (model.rows(), without_id(await model.store().load("people"))) == ([0, 2], "2@people")
    assert [event.number async for event in conn.read_stream("parked")] == [1]


# --- rebuilding


@pytest.mark.parametrize("caller", ["working", "waiting", "never started"])
@with_a_lock
async def test_any_replica_can_rebuild(conn, model, caller):
    working, waiting = replica(conn, model), replica(conn, model)
    rebuilder = {"working": working, "waiting": waiting}.get(caller) or replica(conn, model)
    written = await conn.append("people", new_events(5))
    async with running(working), running(waiting):
        await waiting.reached(written)
        model.query("INSERT INTO seen VALUES (99)")
        await rebuilder.rebuild(model.clear)
        if caller == "never started":
            await until(lambda: working.status.handled == 10)
        else:
            await rebuilder.reached(written)
        assert model.rows() == list(range(5))
        assert waiting.status.state is ListenerState.WAITING


@with_a_lock
async def test_a_rebuild_while_another_replica_is_busy_counts_each_event_once(conn, model):
    async def slow(event, db):
        await trio.sleep(0.005)
        await model.insert(event, db)

    working, other = replica(conn, model, handle=slow, standby=False), replica(conn, model)
    written = await conn.append("people", new_events(40))
    async with running(working):
        await working.reached(10)
        await other.rebuild(model.clear)
        await until(lambda: working.status.handled > 40)
        await working.reached(written)
    assert model.rows() == list(range(40))


@pytest.mark.parametrize("start", ["beginning", "later"])
@pytest.mark.parametrize("stream", ["people", ALL])
async def test_a_rebuild_goes_back_to_the_start(conn, model, stream, start):
    await conn.append("people", new_events(2))
    options = {"filter": Filter.by_stream("people")} if stream == ALL else {}
    if start == "later":
        options["start"] = await conn.head() if stream == ALL else 2
    written = await conn.append("people", new_events(2))
    listener = replica(conn, model, stream, **options)
    async with running(listener):
        await listener.reached(written)
        await listener.pause()
        await listener.rebuild(model.clear)
        assert model.rows() == []
    listener.resume()
    async with running(listener):
        await listener.reached(written)
    assert model.rows() == ([2, 3] if start == "later" else [0, 1, 2, 3])


async def test_a_rebuild_that_fails_changes_nothing(conn, model):
    async def fail(db):
        await model.clear(db)
        raise KeyError

    listener = replica(conn, model)
    async with running(listener):
        await listener.reached(await conn.append("people", new_events(2)))
        with pytest.raises(KeyError):
            await listener.rebuild(fail)
        with pytest.raises(InvalidArgument, match="clear must be a coroutine function"):
            await listener.rebuild(lambda db: None)
        await listener.reached(await conn.append("people", new_events(1)))
    assert (model.rows(), listener.status.handled) == ([0, 1, 2], 3)


async def test_a_rebuild_needs_transactions_and_a_known_start(conn, path, seen):
    model = SqliteModel(path)
    with pytest.raises(InvalidArgument, match=r"a transactional store for rebuild\(\), not <MemoryCheckpoints"):
        await listen(conn, seen).rebuild(model.clear)
    with pytest.raises(InvalidArgument, match="END is not where this listener once started"):
        await replica(conn, model, start=END).rebuild(model.clear)
