"""`reached` where another replica does the work, or has rebuilt the read model."""

from math import inf

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.listening import listen, running
from tests.support.read_models import AlchemyModel, PostgresModel, SqliteModel
from trio_extreme import ALL, FileCheckpoints, Filter


@pytest.fixture(params=["sqlite", "sqlalchemy"])
def model(request, path, autojump_clock):
    if request.param != "postgres":
        return SqliteModel(path) if request.param == "sqlite" else AlchemyModel(f"sqlite:///{path}")
    autojump_clock.rate, autojump_clock.autojump_threshold = 1, inf
    return PostgresModel(request.getfixturevalue("dsn"))


with_a_lock = pytest.mark.parametrize(
    "model", ["sqlite", pytest.param("postgres", marks=pytest.mark.postgres)], indirect=True
)


def replica(conn, model, stream="people", handle=None):
    options = {"filter": Filter.by_stream("people")} if stream == ALL else {}
    return listen(conn, handle or model.insert, stream, checkpoints=model.store(), standby=True, **options)


@pytest.mark.parametrize("version", ["26.1"])
@with_a_lock
async def test_everyone_waits_for_a_rebuild_by_a_script(conn, model):
    async def wait(listener):
        await listener.reached(written)
        assert model.rows() == list(range(5))

    working, waiting, script = (replica(conn, model) for _ in range(3))
    written = await conn.append("people", new_events(5))
    async with running(working), running(waiting):
        await waiting.reached(written)
        await script.rebuild(model.clear)
        async with trio.open_nursery() as nursery:
            for listener in (working, waiting, script):
                nursery.start_soon(wait, listener)
    assert (working.status.handled, script.status.handled) == (10, 0)


@pytest.mark.slow
@pytest.mark.parametrize("asked", ["working", "script"])
@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
async def test_the_end_of_a_filtered_log_is_reached_after_the_rebuild(conn, model, asked):
    working, script = replica(conn, model, ALL), replica(conn, model, ALL)
    await conn.append("people", new_events(3))
    async with running(working):
        await working.reached(await conn.head())
        await script.rebuild(model.clear)
        await conn.append("filtered out", new_events(1))
        await (working if asked == "working" else script).reached(await conn.head())
        assert model.rows() == [0, 1, 2]


@pytest.mark.parametrize("version", ["26.1"])
@with_a_lock
async def test_a_slow_statement_does_not_delay_the_answer_for_an_earlier_event(conn, model):
    async def handle(event, db):
        await model.insert(event, db)
        if event.number == 1:
            began.set()
            if isinstance(model, PostgresModel):
                await db.execute("SELECT pg_sleep(100)")
            await trio.sleep_forever()

    began, listener = trio.Event(), replica(conn, model, handle=handle)
    async with running(listener):
        await conn.append("people", new_events(2))
        await began.wait()
        with trio.fail_after(10):
            await listener.reached(0)


async def test_a_listener_that_never_runs_goes_by_any_store(conn, path, seen):
    working, script = (listen(conn, seen, checkpoints=FileCheckpoints(path)) for _ in range(2))
    written = await conn.append("people", new_events(2))
    with pytest.raises(trio.TooSlowError), trio.fail_after(2):
        await script.reached(written)
    async with running(working):
        await script.reached(written)
        assert seen.checkpoints == [0, 1]


async def test_a_listener_can_start_while_it_is_waited_for(conn, model):
    listener = replica(conn, model)
    written = await conn.append("people", new_events(2))
    async with trio.open_nursery() as waiting:
        waiting.start_soon(listener.reached, written)
        await trio.sleep(1)
        async with running(listener):
            await listener.reached(await conn.append("people", new_events(1)))
    assert model.rows() == [0, 1, 2]
