"""A listener with `start=END`, such as a mailer, handles each event from the moment that any replica is ready, once."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from queue import Queue

import pytest
import trio

from tests.support.apis import each_api
from tests.support.helpers import ignore, new_events
from tests.support.read_models import PostgresModel, SqliteModel
from trio_extreme import END, InvalidArgument, OperationTimedOut, ReadModelVersion
from trio_extreme.testing import serve_event_store

pytestmark = [each_api, pytest.mark.slow]


@pytest.fixture
def settings():
    with serve_event_store(version="26.1") as server:
        yield server.settings


@contextmanager
def active_replica(store):
    """Hold the lock, as a replica that cannot reach the server does. Yield a function that stores a checkpoint."""

    async def hold():
        async with store.stand_by("mailer") as try_hold:
            assert await try_hold()
            answers.put(None)
            while text := await trio.to_thread.run_sync(requests.get):
                await store.store("mailer", text)
                answers.put(None)

    def store_checkpoint(text):
        requests.put(text)
        answers.get(timeout=30)

    requests, answers = Queue(), Queue()
    with ThreadPoolExecutor(1) as executor:
        holding = executor.submit(trio.run, hold)
        try:
            answers.get(timeout=30)
            yield store_checkpoint
        finally:
            requests.put(None)
            holding.result()


@pytest.mark.parametrize("partitions", [None, pytest.param(2, marks=pytest.mark.postgres)])
def test_a_standby_is_not_ready_before_the_end_is_stored(face, settings, path, partitions, request):
    async def main():
        async with face.block(face.module.open_connection(settings)) as conn:
            await face.do(conn.append("orders", new_events(2)))
            options = {"name": "mailer", "start": END, "standby": True, "partitions": partitions}
            mailer = face.module.Listener(conn, "orders", face.function(ignore), checkpoints=model.store(), **options)
            with pytest.raises(OperationTimedOut, match="the active replica to store the checkpoint for start=END"):
                async with face.block(face.module.run_listeners(mailer, start_timeout=2)):
                    pass
            store_checkpoint("1@orders")
            async with face.block(face.module.run_listeners(mailer)) as running:
                assert running.is_ready

    model = PostgresModel(request.getfixturevalue("dsn")) if partitions else SqliteModel(path)
    with active_replica(model.store()) as store_checkpoint:
        face.run(main())


@pytest.mark.postgres
@pytest.mark.parametrize("partitions", [None, 2])
def test_a_store_with_a_version_is_rejected(face, settings, dsn, partitions):
    async def main():
        async with face.block(face.module.open_connection(settings)) as conn:
            with pytest.raises(InvalidArgument, match=r"start=END .* a store without version="):
                face.module.Listener(
                    conn, "orders", face.function(ignore), checkpoints=store, start=END, partitions=partitions
                )

    store = PostgresModel(dsn).store(version=ReadModelVersion("sales", "1"))
    face.run(main())
