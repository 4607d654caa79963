"""With default arguments, each mistake that would damage a read model is rejected, and the error's remedy works."""

from contextlib import asynccontextmanager

import pytest

from tests.support.apis import each_api
from tests.support.helpers import new_events
from tests.support.projection_resets import links
from tests.support.read_models import PostgresModel, SqliteModel
from trio_extreme import (
    ALL,
    START,
    CheckpointError,
    DeadLetter,
    Filter,
    HistoryIncomplete,
    InvalidArgument,
    ReadModelVersion,
)
from trio_extreme.testing import serve_event_store

pytestmark = [each_api, pytest.mark.slow]

PARTITIONS = pytest.param("partitions", marks=pytest.mark.postgres)


class Service:
    """Runs the listeners of a read model that has a row for each handled event."""

    def __init__(self, face, model, layout):
        self.face = face
        self.model = model
        self.conn = None
        self._layout = layout

    @asynccontextmanager
    async def on_new_server(self):
        with serve_event_store(version="26.1") as server:
            async with self.face.block(self.face.module.open_connection(server.settings)) as self.conn:
                yield

    async def insert(self, event, db):
        db.defer(f"INSERT INTO seen VALUES ({event.number})")  # noqa: S608 - a number

    async def clear(self, db):
        db.defer("DELETE FROM seen")

    def listener(self, stream="people", handle=None, **options):
        options = {"name": "seen", "checkpoints": self.model.store(), **self._layout, **options}
        return self.face.module.Listener(self.conn, stream, self.face.function(handle or self.insert), **options)

    async def append(self, events, stream="people"):
        await self.face.do(self.conn.append(stream, events))

    async def truncate(self, before):
        await self.face.do(self.conn.update_metadata("people", truncate_before=before))

    async def serve(self, stream="people", **options):
        """Let a listener catch up, and return the rows."""
        async with self.face.block(self.face.module.run_listeners(self.listener(stream, **options))) as running:
            await self.face.do(running.settle())
        return self.model.rows()

    async def run(self, stream="people", **options):
        await self.face.do(self.listener(stream, **options).run())

    async def rebuild(self, stream="people", **options):
        await self.face.do(self.listener(stream, **options).rebuild(self.face.function(self.clear)))


@pytest.fixture(params=["plain", PARTITIONS])
def layout(request):
    return request.param


@pytest.fixture
def play(face, layout, path, request):
    """Return a decorator that runs a story on a server with three events, which the listener has handled."""
    if layout == "plain":
        service = Service(face, SqliteModel(path), {})
    else:
        service = Service(face, PostgresModel(request.getfixturevalue("dsn")), {"partitions": 2})

    async def main(story):
        async with service.on_new_server():
            await service.append(new_events(3))
            assert await service.serve() == [0, 1, 2]
            await story(service)

    return lambda story: face.run(main(story))


def test_another_log(play):
    @play
    async def _(service):
        async with service.on_new_server():
            await service.append(new_events(5))
            with pytest.raises(CheckpointError, match=r"another event.*restore\.md"):
                await service.run()
            await service.rebuild()
            assert await service.serve() == [0, 1, 2, 3, 4]


def test_a_wait_for_another_log(face, play):
    @play
    async def _(service):
        async with service.on_new_server():
            await service.append(new_events(5))
            async with face.block(face.module.run_listeners(service.listener(on_ahead="wait"))) as running:
                assert (running.is_ready, service.model.rows()) == (False, [0, 1, 2])
                await service.rebuild()
                await face.do(running.settle())
                assert (running.is_ready, service.model.rows()) == (True, [0, 1, 2, 3, 4])


def test_another_name(play):
    @play
    async def _(service):
        for start in service.serve, service.run:
            with pytest.raises(CheckpointError, match=r"listeners rename seen other.*adds_to="):
                await start(name="other")
        assert await service.serve(name="seen") == [0, 1, 2]
        assert await service.serve(name="other", adds_to={"other": ["seen"]}) == [0, 0, 1, 1, 2, 2]


def test_another_stream_without_a_name(play):
    @play
    async def _(service):
        await service.append(new_events(1), "pets")
        rows = await service.serve("pets", name=None)
        pets = Filter.by_stream("pets")
        with pytest.raises(CheckpointError, match="checkpoint 'pets', which this program does not use"):
            await service.run(ALL, name=None, filter=pets)
        assert service.model.rows() == rows


def test_a_gap(play):
    @play
    async def _(service):
        await service.append(new_events(3))
        await service.truncate(5)
        with pytest.raises(HistoryIncomplete, match="whole_history=False"):
            await service.run()
        assert await service.serve(whole_history=False) == [0, 1, 2, 5]


def test_a_rebuild_of_a_truncated_stream(play):
    @play
    async def _(service):
        await service.truncate(2)
        with pytest.raises(HistoryIncomplete, match="whole_history=False"):
            await service.rebuild()
        assert await service.serve() == [0, 1, 2]
        await service.rebuild(whole_history=False)
        assert await service.serve() == [2]


@pytest.mark.parametrize("layout", [PARTITIONS])
@pytest.mark.parametrize("partitions", [None, 2])
def test_a_new_version_of_a_truncated_stream(play, partitions):
    @play
    async def _(service):
        await service.truncate(2)
        options = {"checkpoints": service.model.store(version=ReadModelVersion("seen", "1")), "partitions": partitions}
        for _ in range(2):
            with pytest.raises(HistoryIncomplete, match="new version"):
                await service.run(**options)
        await service.serve(whole_history=False, **options)
        assert service.model.query("TABLE seen_v1.seen") == [(2,)]


def test_a_recreated_projection(play):
    @play
    async def _(service):
        await service.append(links(12), "large")
        rows = await service.serve("large", name="large")
        await service.face.do(service.conn.delete_stream("large", expected=2))
        await service.append(links(15), "large")
        with pytest.raises(CheckpointError, match=r"was deleted and created again.*pass start=3, and call rebuild"):
            await service.run("large", name="large")
        assert service.model.rows() == rows
        await service.rebuild("large", name="large", start=3)
        assert await service.serve("large", name="large", start=3) == [3, 4, 5]


def test_a_rebuild_under_a_mistyped_name(play):
    @play
    async def _(service):
        with pytest.raises(CheckpointError, match=r"no checkpoint 'sene'.*start=START"):
            await service.rebuild(name="sene")
        assert service.model.rows() == [0, 1, 2]
        assert service.model.query("SELECT name FROM trio_extreme_checkpoints WHERE name LIKE 'sene%'") == []
        await service.rebuild(name="sene", start=START)
        assert service.model.rows() == []


def test_links_on_the_log(play):
    @play
    async def _(service):
        with pytest.raises(InvalidArgument, match="pass a filter"):
            service.listener(ALL, resolve_links=True)
        await service.append(new_events(1), "pets")
        assert await service.serve(ALL, name="pets", resolve_links=True, filter=Filter.by_stream("pets")) == [
            0,
            0,
            1,
            2,
        ]


def test_a_patch_beside_a_dead_letter(face, play):
    async def fail(event, db):
        raise KeyError

    @play
    async def _(service):
        await service.append(new_events(1))
        async with face.block(
            face.module.run_listeners(broken := service.listener(handle=fail, on_error=DeadLetter()))
        ):
            await face.do(broken.catch_up())
            with pytest.raises(CheckpointError, match="has dead letters"):
                await face.do(broken.patch(face.function(service.insert), 3))
        assert service.model.rows() == [0, 1, 2]
        async with face.block(face.module.run_listeners(fixed := service.listener(on_error=DeadLetter()))):
            while await face.do(fixed.dead_letters()):
                await face.sleep(0.05)
            await face.do(fixed.patch(face.function(service.insert), 3))
        assert service.model.rows() == [0, 1, 2, 3, 3]
