"""`PostgresCheckpoints` and `SqliteCheckpoints` with each of the three APIs, behind the same methods."""

from contextlib import asynccontextmanager
from functools import wraps

import pytest
import trio

import trio_extreme
from tests.support.bridge_apis import AIO, BLOCKING, PATIENCE, Aio
from tests.support.helpers import new_events
from tests.support.read_models import PostgresModel, SqliteModel
from trio_extreme import PostgresCheckpoints, SqliteCheckpoints, blocking
from trio_extreme.testing.threaded import serve_event_store

SETUP = "CREATE TABLE IF NOT EXISTS seen (number INTEGER UNIQUE); CREATE TABLE IF NOT EXISTS notes (note TEXT)"


class Trio(Aio):
    module = trio_extreme
    sleep = staticmethod(trio.sleep)

    @asynccontextmanager
    async def fail_after(self, seconds):
        with trio.fail_after(seconds):  # noqa: ASYNC100 - the block waits
            yield

    def run(self, coroutine):
        async def watched():
            with trio.fail_after(3 * PATIENCE):
                await coroutine

        trio.run(watched)


TRIO = Trio()
FACES = {"trio": TRIO, "aio": AIO, "blocking": BLOCKING}


class Shop:
    """A server with the stream `people`, and a read model."""

    def __init__(self, face, settings, model):
        self.face = face
        self.settings = settings
        self.model = model
        self.is_postgres = isinstance(model, PostgresModel)
        self.insert = self.sql("INSERT INTO seen VALUES (%s)")
        self.note = self.sql("INSERT INTO notes VALUES (%s)")

    def sql(self, text):
        return text if self.is_postgres else text.replace("%s", "?")

    def store(self, **options):
        options = {"setup": SETUP, **options}
        if self.is_postgres:
            return PostgresCheckpoints(self.model.dsn, **options)
        return SqliteCheckpoints(self.model.path, **options)

    def append(self, events):
        with blocking.open_connection(self.settings) as conn:
            return conn.append("people", new_events(events) if isinstance(events, int) else events)

    def handlers(self, handle):
        handlers = self.face.module.Handlers()
        handlers.otherwise(self.face.function(handle))
        return handlers

    def notes(self):
        return [note for (note,) in self.model.query("SELECT note FROM notes")]

    def parked(self):
        with blocking.open_connection(self.settings) as conn:
            return sorted(event.number for event in conn.read_stream("parked", missing_ok=True))

    @asynccontextmanager
    async def running(self, handlers, *, store=None, stream="people", **options):
        face = self.face
        async with face.block(face.module.open_connection(self.settings)) as conn:
            listener = face.module.Listener(conn, stream, handlers, checkpoints=store or self.store(), **options)
            async with face.block(face.module.run_listeners(listener, grace=0)), face.fail_after(PATIENCE):
                yield listener

    async def handle_all(self, events, handle, **options):
        """Append events, and run a listener until it has handled them. Return its status."""
        written = self.append(events)
        async with self.running(self.handlers(handle), **options) as listener:
            await self.face.do(listener.reached(written))
            return listener.status

    async def run_to_end(self, events, handle, *, store=None, **options):
        """Append events, and run a listener in this task or thread until it ends by itself."""
        face = self.face
        self.append(events)
        async with face.block(face.module.open_connection(self.settings)) as conn:
            checkpoints = store or self.store()
            listener = face.module.Listener(conn, "people", self.handlers(handle), checkpoints=checkpoints, **options)
            await face.do(listener.run())


@pytest.fixture
def shop(request, path):
    name, store = request.param
    model = SqliteModel(path) if store == "sqlite" else PostgresModel(request.getfixturevalue("dsn"))
    with serve_event_store() as server:
        yield Shop(FACES[name], server.settings, model)


def in_shops(faces=tuple(FACES), stores=("sqlite", "postgres")):
    """Run a coroutine function as a test with the fixture `shop`, for each of these APIs and stores."""
    cases = [
        pytest.param((face, store), id=f"{face}-{store}", marks=[pytest.mark.postgres] if store == "postgres" else [])
        for face in faces
        for store in stores
    ]

    def decorate(test):
        @wraps(test)
        def run(**fixtures):
            fixtures["shop"].face.run(test(**fixtures))

        return pytest.mark.parametrize("shop", cases, indirect=True)(run)

    return decorate
