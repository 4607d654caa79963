"""Each function of `Handlers.all` has its own session of an ORM, also when it is traced."""

from contextvars import ContextVar

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from tests.support import bridge_apis as using
from tests.support.apis import handle_until
from tests.support.drivers import Alchemy, Django
from tests.support.helpers import new_events
from tests.support.read_models import SETUP, SqliteModel
from trio_extreme import CheckpointError, Skip
from trio_extreme.telemetry import instrument
from trio_extreme.testing import serve_event_store

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("is_traced", [False, True])]

each_alchemy = pytest.mark.parametrize(
    ("face", "name"), [(using.AIO, "aiosqlite"), (using.BLOCKING, "pysqlite")], ids=["aio", "blocking"]
)
each_batch = pytest.mark.parametrize("batch", [None, 10])

tenant = ContextVar("tenant")


class Base(orm.DeclarativeBase):
    pass


class Seen(Base):
    __tablename__ = "seen"
    number = sa.Column(sa.Integer, primary_key=True)


@pytest.fixture
def model(path):
    made = SqliteModel(path)
    made.query(SETUP)
    return made


@pytest.fixture
def handle_three(model, is_traced):
    """Return a function that gives three events to one model for each function."""

    async def handle(driver, *functions, is_ending=False, **options):
        face = driver.face
        models = [face.module.Handlers() for _ in functions]
        for handlers, function in zip(models, functions, strict=True):
            handlers.otherwise(face.function(function))
        combined = face.module.Handlers.all(*models)
        async with using.opened(face, server.settings) as conn:
            written = await face.do(conn.append("people", new_events(3)))
            handlers = instrument(conn).traced(combined) if is_traced else combined
            store = driver.store(f"sqlite:///{model.path}")
            listener = face.module.Listener(conn, "people", handlers, checkpoints=store, **options)
            if is_ending:
                await face.do(listener.run())
            else:
                await handle_until(face, listener, written)

    with serve_event_store(version="26.1") as server:
        yield handle


@each_alchemy
@each_batch
@using.in_face
async def test_a_rollback_drops_only_the_objects_of_its_own_model(face, name, handle_three, model, batch):
    async def add(event, db):
        db.add(Seen(number=event.number))

    async def regret(event, db):
        db.add(Seen(number=100))
        await face.do(db.rollback())

    await handle_three(Alchemy(face, name), add, regret, batch=batch)
    assert model.rows() == [0, 1, 2]


@each_alchemy
@using.in_face
async def test_a_rollback_does_not_undo_the_statements_of_an_earlier_model(face, name, handle_three, model):
    async def insert(event, db):
        await face.do(db.execute(sa.insert(Seen).values(number=event.number)))

    async def regret(event, db):
        await face.do(db.rollback())

    await handle_three(Alchemy(face, name), insert, regret)
    assert model.rows() == [0, 1, 2]


@each_alchemy
@using.in_face
async def test_a_rollback_of_statements_stops_the_listener_and_commits_nothing(face, name, handle_three, model):
    async def add(event, db):
        db.add(Seen(number=event.number))

    async def regret(event, db):
        await face.do(db.execute(sa.insert(Seen).values(number=100)))
        await face.do(db.rollback())

    with pytest.raises(CheckpointError):
        await handle_three(Alchemy(face, name), add, regret, is_ending=True, on_error=Skip())
    assert model.rows() == []


@each_alchemy
@using.in_face
async def test_the_log_names_the_function_whose_objects_cannot_be_flushed(face, name, handle_three, model, caplog):
    async def adds_badly(event, db):
        db.add(Seen(number=object() if event.number == 1 else event.number))

    async def innocent(event, db):
        db.add(Seen(number=event.number + 10))

    await handle_three(Alchemy(face, name), adds_badly, innocent, on_error=Skip(), batch=10)
    assert model.rows() == [0, 2, 10, 12]
    assert f"The handler is {__name__}.{adds_badly.__qualname__}." in caplog.text


@pytest.mark.parametrize("face", [using.BLOCKING], ids=["blocking"])
@using.in_face
async def test_each_on_commit_function_of_django_runs_in_the_context_of_its_model(face, handle_three):
    def noting(name):
        async def note(event, db):
            tenant.set(name)
            db.on_commit(lambda: found.append(f"{tenant.get()}{event.number}"))

        return note

    found = []
    await handle_three(Django(), noting("a"), noting("b"), batch=10)
    assert found == ["a0", "b0", "a1", "b1", "a2", "b2"]
