"""The recipe of docs/guides/personal-data.md for deleting a stream, with the page's own handlers, for each source."""

import sqlite3
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import NamedTuple

import pytest
import trio

from tests.support.erasure_recipe import ON_ALL, ON_CATEGORY, SETUP, handlers_of
from tests.support.listening import running
from tests.support.postgres import dsn, postgres, query
from trio_extreme import (
    ALL,
    ANY,
    DeadLetter,
    Filter,
    InvalidArgument,
    Listener,
    NewEvent,
    PostgresCheckpoints,
    SqliteCheckpoints,
    open_connection,
)
from trio_extreme.embedded import open_node
from trio_extreme.testing import open_scratch_db, recorded

__all__ = ["dsn", "postgres"]


PEOPLE = [f"profile-{number}" for number in range(6)]
ERASED = PEOPLE[:4]
KEPT = PEOPLE[4:]


class Source(NamedTuple):
    stream: str
    filter: Filter | None
    code: str


WORKING = {
    "all": Source(ALL, None, ON_ALL),
    "by-stream": Source(ALL, Filter.by_stream("profile-", "copy-"), ON_ALL),
    "by-type": Source(ALL, Filter.by_type("Named", "Lent", "$streamDeleted"), ON_ALL),
    "category": Source("$ce-profile", None, ON_CATEGORY),
}
UNTOLD = {
    "type-not-named": Source(ALL, Filter.by_type("Named", "Lent"), ON_ALL),
    "exclude-system": Source(ALL, Filter.exclude_system(), ON_ALL),
    "category-with-the-handler-for-all": Source("$ce-profile", None, ON_ALL),
    "event-type": Source("$et-Named", None, ON_ALL + ON_CATEGORY),
}


class Database(NamedTuple):
    store: object
    query: object
    mark: str
    partitions: int | None
    version: str


def cases(sources, usual):
    """Return each source with each database. Outside the long run, only the `usual` sources have partitions."""
    real = pytest.mark.postgres
    rare = [real, pytest.mark.long]
    params = []
    for name, source in sources.items():
        for kind, marks in {
            ("sqlite", None, "4.1.1"): [pytest.mark.slow],
            ("sqlite", None, "26.1"): [],
            ("postgres", 4, "23.10"): [real] if name in usual else rare,
            ("postgres", 4, "26.1"): rare,
            ("postgres", None, "23.10"): rare,
        }.items():
            params.append(pytest.param(source, kind, marks=marks, id="-".join(map(str, [name, *kind]))))
    return params


@pytest.fixture
def database(request, tmp_path):
    def query_file(sql):
        with closing(sqlite3.connect(tmp_path / "library.db")) as db:
            return db.execute(sql).fetchall()

    kind, *rest = request.param
    if kind == "sqlite":
        request.node.funcargs["autojump_clock"] = request.getfixturevalue("autojump_clock")
        return Database(SqliteCheckpoints(tmp_path / "library.db", setup=SETUP), query_file, "?", *rest)
    address = request.getfixturevalue("dsn")
    return Database(PostgresCheckpoints(address, setup=SETUP), partial(query, address), "%s", *rest)


class Library:
    """A running listener, and the steps of an erasure. Each step returns the streams that have a row afterwards."""

    def __init__(self, node, conn, listener, source, database):
        self._node = node
        self._conn = conn
        self._listener = listener
        self._source = source
        self._query = database.query
        self._marks = 0

    async def register(self):
        for person in PEOPLE:
            await self._conn.append(person, NewEvent.json("Named", "Ana"))
            await self._conn.append("copy-shared", NewEvent.json("Lent", person))
        await self._conn.append("copy-kept", NewEvent.json("Lent", ERASED[0]))
        return await self._profiles()

    async def erase(self):
        for person in ERASED:
            await self._conn.delete_stream(person, expected=ANY, hard=True)
        return await self._profiles()

    async def scavenge(self):
        await self._conn.scavenge()
        while True:
            await trio.sleep(0.05)
            if {event.stream async for event in self._conn.read_all() if event.type == "Named"}.isdisjoint(ERASED):
                return

    async def rebuild(self):
        async def clear(db):
            await db.execute("DELETE FROM profiles")
            await db.execute("DELETE FROM loans")

        await self._listener.rebuild(clear)
        return await self._profiles()

    async def _profiles(self):
        # Every source has this event, so the listener has then seen all that came before.
        self._marks += 1
        written = await self._conn.append(f"profile-mark{self._marks}", NewEvent.json("Named", None))
        await self._node.wait_for_projections()
        stream = self._source.stream
        await self._listener.reached(written if stream == ALL else await self._conn.last_number(stream))
        assert await self._listener.dead_letters() == []
        if stream == ALL:
            assert sorted(self._query("SELECT * FROM loans")) == [("copy-kept", ERASED[0]), ("copy-shared", KEPT[-1])]
        return sorted(stream for (stream,) in self._query("SELECT stream FROM profiles WHERE name IS NOT NULL"))


@asynccontextmanager
async def open_library(source, database):
    async with (
        open_node(port=None, version=database.version, projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        listener = Listener(
            conn,
            source.stream,
            handlers_of(source.code, database.mark, gets_loans=source.stream != "$et-Named"),
            filter=source.filter,
            checkpoints=database.store,
            on_error=DeadLetter(),
            partitions=database.partitions,
        )
        async with running(listener):
            yield Library(node, conn, listener, source, database)


@pytest.mark.parametrize(
    ("source", "database"), cases(WORKING, ["by-stream", "by-type", "category"]), indirect=["database"]
)
async def test_the_row_is_gone_at_once_and_after_a_rebuild_before_and_after_the_scavenge(source, database):
    async with open_library(source, database) as library:
        assert await library.register() == PEOPLE
        assert await library.erase() == KEPT
        assert await library.rebuild() == KEPT
        await library.scavenge()
        assert await library.rebuild() == KEPT


@pytest.mark.parametrize(("source", "database"), cases(UNTOLD, ["event-type"]), indirect=["database"])
async def test_a_listener_that_would_not_get_the_deletion_is_rejected(source, database):
    with pytest.RaisesGroup(pytest.RaisesExc(InvalidArgument, match=r"handler for '\$streamDeleted'")):
        async with open_library(source, database):
            pass


@pytest.mark.parametrize("source", [Source("$et-Named", None, ""), Source(ALL, Filter.by_index("$idx-all"), "")])
@pytest.mark.parametrize("database", [("sqlite", None, "26.1")], indirect=True)
async def test_a_source_that_reports_no_deletion_keeps_the_row_until_a_rebuild(source, database):
    async with open_library(source, database) as library:
        assert await library.register() == PEOPLE
        assert await library.erase() == PEOPLE
        # An index has the deleted events until the scavenge.
        assert await library.rebuild() == (PEOPLE if source.stream == ALL else KEPT)
        await library.scavenge()
        assert await library.rebuild() == KEPT


async def test_a_link_to_an_event_that_has_only_expired_keeps_the_row(tmp_path):
    handlers = handlers_of(ON_CATEGORY, "?")
    async with open_scratch_db(SqliteCheckpoints(tmp_path / "library.db", setup=SETUP)) as db:
        await handlers(recorded("Named", "Ana", stream="profile-1"), db)
        await handlers(recorded("$>", b"1@profile-1", stream="$ce-profile", metadata={"$o": "profile-1"}), db)
        assert await db.fetchall("SELECT * FROM profiles") == [("profile-1", "Ana")]


@pytest.mark.postgres
@pytest.mark.parametrize("name", [pytest.param("by-stream", marks=pytest.mark.long), "category"])
@pytest.mark.parametrize(("key", "left"), [(None, []), (lambda event: event.json(), [("profile-1", "Ana")])])
async def test_only_with_the_default_key_does_the_deletion_wait_for_a_slow_handler(dsn, name, key, left):
    source = WORKING[name]
    handlers = handlers_of(source.code, "%s")
    has_begun = trio.Event()
    has_forgotten = trio.Event()

    async def handle(event, db):
        if event.type == "Named":
            has_begun.set()
            # With the default key, the deletion cannot come meanwhile.
            with trio.move_on_after(0.3 if key is None else 30):
                await has_forgotten.wait()
        await handlers(event, db)
        await db.execute("SELECT 1")
        if event.is_system:
            has_forgotten.set()

    async with (
        open_node(port=None, version="23.10", projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        store = PostgresCheckpoints(dsn, setup=SETUP)
        listener = Listener(conn, source.stream, handle, filter=source.filter, checkpoints=store, partitions=4, key=key)
        async with running(listener):
            await conn.append("profile-1", NewEvent.json("Named", "Ana"))
            await has_begun.wait()
            await conn.delete_stream("profile-1", expected=ANY, hard=True)
            await has_forgotten.wait()
            await listener.reached(await (conn.head() if source.stream == ALL else conn.last_number(source.stream)))
    assert query(dsn, "SELECT * FROM profiles") == left


@asynccontextmanager
async def open_erasure_after_a_dead_letter(source, database, failing_stream):
    """Erase `profile-1` while an event that renames it is a dead letter. Yield the listener and the handler's fix."""
    handlers = handlers_of(source.code, database.mark)
    is_fixed = trio.Event()

    @handlers.on("Renamed")
    async def rename(event, db):
        if not is_fixed.is_set():
            raise RuntimeError("a bad deploy")
        db.defer("REPLACE INTO profiles VALUES ('profile-1', ?)", [event.json()])

    async def catch_up():
        await node.wait_for_projections()
        await listener.reached(await (conn.head() if source.stream == ALL else conn.last_number(source.stream)))

    async with (
        open_node(port=None, version=database.version, projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        options = {"filter": source.filter, "checkpoints": database.store, "on_error": DeadLetter()}
        listener = Listener(conn, source.stream, handlers, **options)
        async with running(listener):
            await conn.append("profile-1", NewEvent.json("Named", "Ana"))
            await conn.append(failing_stream, NewEvent.json("Renamed", "Anna"))
            await catch_up()
            await conn.delete_stream("profile-1", expected=ANY, hard=True)
            await catch_up()
            yield listener, is_fixed.set


@pytest.mark.parametrize("database", [("sqlite", None, "23.10"), ("sqlite", None, "26.1")], indirect=True)
@pytest.mark.parametrize("source", [WORKING["by-stream"], WORKING["category"]], ids=["by-stream", "category"])
@pytest.mark.parametrize(
    ("failing_stream", "discarded", "before", "after"),
    [
        pytest.param("profile-2", 0, [], [("Anna",)], id="another-stream-restores-the-name"),
        pytest.param("profile-1", 0, [("Ana",)], [], id="the-deletion-waits-for-the-fix"),
        pytest.param("profile-1", 1, [("Ana",)], [], id="the-failed-event-is-discarded"),
        pytest.param("profile-1", 2, [("Ana",)], [("Ana",)], id="the-deletion-is-discarded"),
    ],
)
async def test_an_erasure_after_a_dead_letter(database, source, *, failing_stream, discarded, before, after):
    async with open_erasure_after_a_dead_letter(source, database, failing_stream) as (listener, fix):
        assert database.query("SELECT name FROM profiles") == before
        if discarded:
            await listener.discard_dead_letters((await listener.dead_letters())[:discarded])
        else:
            fix()
        await trio.sleep(30)
        assert all(entry.is_gone for entry in await listener.dead_letters())
        assert database.query("SELECT name FROM profiles") == after
