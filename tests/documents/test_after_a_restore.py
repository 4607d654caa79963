"""Follows "After a restore of the server's files" in docs/operations/after-a-restore.md."""

import shutil
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import pytest

from tests.checkpoints.models import PostgresModel, SqliteModel, blocks_of
from tests.support.postgres import dsn, postgres
from trio_extreme import (
    ALL,
    END,
    CheckpointError,
    FileCheckpoints,
    Filter,
    Listener,
    NewEvent,
    open_connection,
    run_listeners,
)
from trio_extreme.embedded import open_node

__all__ = ["dsn", "postgres"]

pytestmark = pytest.mark.slow

SOURCES = {"order-1": None, "$ce-order": None, ALL: Filter.by_stream("order-")}


class Shop:
    """A server in a folder, and the mail that was sent for its orders."""

    def __init__(self, folder, version):
        self.sent = []
        self.restored_at = None
        self._folder = folder
        self._version = version

    @asynccontextmanager
    async def serving(self, *orders):
        (self._folder / "server").mkdir(exist_ok=True)
        async with (
            open_node(port=None, version=self._version, path=self._folder / "server/log", projections=True) as node,
            open_connection(node.settings, connect=node.connect) as conn,
        ):
            for order in orders:
                await conn.append("order-1", NewEvent("Placed", order.encode()))
            await node.wait_for_projections()
            yield conn

    async def send(self, event, *_):
        self.sent.append(event.data.decode())

    async def lose_orders(self, kept, *make_listeners):
        """Let listeners handle some orders, and two more that the restored files lack."""
        async with self.serving(*kept):
            pass
        shutil.copytree(self._folder / "server", self._folder / "backup")
        async with self.serving("lost 1", "lost 2") as conn:
            await work(*(make(conn) for make in make_listeners))
        shutil.rmtree(self._folder / "server")
        shutil.copytree(self._folder / "backup", self._folder / "server")
        self.restored_at = datetime.now(UTC)


async def work(*listeners):
    async with run_listeners(*listeners) as running:
        await running.settle()


@pytest.mark.parametrize("version", ["23.10", "26.1"])
@pytest.mark.parametrize("stream", SOURCES)
@pytest.mark.parametrize(("kept", "count"), [(["old 1", "old 2"], 1), (["old 1", "old 2"], 4), ([], 4)])
async def test_a_read_model_is_built_again_and_a_mailer_sends_each_mail_once(tmp_path, version, stream, kept, count):
    def totals(conn):
        return Listener(conn, stream, model.insert, checkpoints=model.store(), name="totals", filter=SOURCES[stream])

    def mailer(conn):
        return Listener(conn, stream, shop.send, checkpoints=store, name="mailer", filter=SOURCES[stream])

    (recipe,) = blocks_of("after-a-restore", "python")
    exec(recipe, names := {})  # noqa: S102 - our own guide
    model = SqliteModel(tmp_path / "shop.db")
    store = FileCheckpoints(tmp_path / "mail.json")
    shop = Shop(tmp_path, version)
    new = [f"new {number}!" for number in range(count)]
    await shop.lose_orders(kept, totals, mailer)
    async with shop.serving(*new) as conn:
        for make in totals, mailer:
            with pytest.raises(CheckpointError, match=r"after-a-restore\.md"):
                await make(conn).run()
        await totals(conn).rebuild(model.clear)
        await names["continue_at_backup"](conn, store, "mailer", stream, shop.restored_at)
        await work(totals(conn), mailer(conn))
    assert model.rows() == list(range(len(kept) + count))
    assert shop.sent == [*kept, "lost 1", "lost 2", *new]


@pytest.mark.postgres
async def test_a_mailer_with_partitions_continues_at_the_first_new_event(tmp_path, dsn):
    async def nothing(db):
        pass

    def mailer(conn, **options):
        return Listener(conn, "order-1", shop.send, checkpoints=PostgresModel(dsn).store(), partitions=2, **options)

    shop = Shop(tmp_path, "26.1")
    await shop.lose_orders(["old"], mailer)
    async with shop.serving("new 1", "new 2", "new 3") as conn:
        await mailer(conn, start=1).rebuild(nothing)
        await work(mailer(conn))
    assert shop.sent == ["old", "lost 1", "lost 2", "new 1", "new 2", "new 3"]


@pytest.mark.postgres
@pytest.mark.parametrize("stream", ["$ce-order", ALL])
@pytest.mark.parametrize(("remedy", "partitions"), [("rebuild", None), ("rebuild", 2), ("recipe", None)])
async def test_a_mailer_in_postgres_follows_the_error(tmp_path, dsn, stream, remedy, partitions):
    async def nothing(db):
        pass

    def mailer(conn, start=None):
        options = {"filter": SOURCES[stream], "partitions": partitions, "standby": True, "start": start}
        return Listener(conn, stream, shop.send, checkpoints=PostgresModel(dsn).store(), name="mailer", **options)

    shop = Shop(tmp_path, "26.1")
    await shop.lose_orders(["old"], mailer)
    async with shop.serving("new 1", "new 2", "new 3") as conn:
        with pytest.raises(CheckpointError, match=r"after-a-restore\.md$"):
            await mailer(conn).run()
        if remedy == "recipe":
            exec(*blocks_of("after-a-restore", "python"), names := {})  # noqa: S102 - our own guide
            await names["continue_at_backup"](conn, PostgresModel(dsn).store(), "mailer", stream, shop.restored_at)
        else:
            reader = conn.read_all(filter=SOURCES[ALL]) if stream == ALL else conn.read_stream(stream)
            new = [event async for event in reader if event.created > shop.restored_at]
            await mailer(conn, new[0].position if stream == ALL else new[0].checkpoint).rebuild(nothing)
        await work(mailer(conn, END))
    assert shop.sent == ["old", "lost 1", "lost 2", "new 1", "new 2", "new 3"]
