"""An unused checkpoint stops a renamed listener before it applies an event twice, and lets a new listener start."""

import ast
import gc
import re
from contextlib import asynccontextmanager
from shlex import quote

import pytest

from tests.cli.shell import InThread
from tests.support.apis import each_api
from tests.support.helpers import new_events
from tests.support.read_models import PostgresModel, SqliteModel
from trio_extreme import (
    ALL,
    END,
    START,
    CheckpointError,
    DeadLetter,
    FileCheckpoints,
    Filter,
    InvalidArgument,
    MemoryCheckpoints,
    NewEvent,
    ReadModelVersion,
    Skip,
    SqliteCheckpoints,
)
from trio_extreme.testing import serve_event_store

pytestmark = [each_api, pytest.mark.slow]

POSTGRES = pytest.param("postgres", marks=pytest.mark.postgres)
PARTITIONS = pytest.param("partitions", marks=pytest.mark.postgres)

WROTE = "which had rows when it began"
SILENT = "does not write the first of those events to a table"


def only(*layouts):
    return pytest.mark.parametrize("layout", layouts)


class Service:
    """Each deploy has a new store object, as a new process has."""

    def __init__(self, face, model, options):
        self.face = face
        self.model = model
        self.options = options
        self.conn = None
        self.sent = []

    @asynccontextmanager
    async def on_new_server(self):
        with serve_event_store(version="26.1") as server:
            async with self.face.block(self.face.module.open_connection(server.settings)) as self.conn:
                yield

    def inserting(self, *tables):
        async def insert(given, db):
            for event in given if isinstance(given, list) else [given]:
                for table in tables:
                    db.defer(f"INSERT INTO {table} VALUES ({event.number})")  # noqa: S608 - our own

        return self.face.function(insert)

    def mailing(self):
        """Return a handler that reads a table, and writes to none."""

        async def send(given, db):
            await self.face.do(db.fetchall("SELECT * FROM seen"))
            self.sent += [event.number for event in (given if isinstance(given, list) else [given])]

        return self.face.function(send)

    def mailing_without_db(self):
        def send(event, db):
            self.sent.append(event.number)

        async def send_async(event, db):
            self.sent.append(event.number)

        return send if self.face.module.__name__.endswith("blocking") else send_async

    def listener(self, name, handle=None, **options):
        options = {"checkpoints": self.model.store(), **self.options, **options}
        return self.face.module.Listener(
            self.conn, options.pop("stream", "people"), handle or self.inserting("seen"), name=name, **options
        )

    async def append(self, events):
        await self.face.do(self.conn.append("people", events))

    async def deploy(self, name, handle=None, **options):
        async with self.face.block(self.face.module.run_listeners(self.listener(name, handle, **options))) as running:
            await self.face.do(running.settle())

    async def refused(self, reason, name, handle=None, **options):
        """Return the message with which a listener stops."""
        with pytest.raises(CheckpointError, match=reason) as raised:
            await self.face.do(self.listener(name, handle, **options).run())
        return str(raised.value)

    def rows(self, table="seen"):
        return [number for (number,) in self.model.query(f"SELECT number FROM {table} ORDER BY 1")]  # noqa: S608

    def create(self, table, *numbers):
        self.model.query(f"CREATE TABLE {table} (number INTEGER)")
        for number in numbers:
            self.model.query(f"INSERT INTO {table} VALUES ({number})")  # noqa: S608 - our own

    def records(self):
        rows = self.model.query("SELECT name, checkpoint FROM trio_extreme_checkpoints")
        return {name: text for name, text in rows if name.endswith(":first-pass") and text}

    def command(self, *words, path=""):
        model = self.model
        store = ("--sqlite", str(model.path)) if isinstance(model, SqliteModel) else ("--postgres", model.dsn)
        # The command has an event loop of its own.
        with InThread(" ".join(("listeners", store[0], quote(store[1] + path), *words))) as command:
            result = command.finish()
        assert result.code == 0, result.err
        return result.out


def adds_to_in(message):
    return ast.literal_eval(re.search(r"adds_to=(\{.*?\})", message)[1])


@pytest.fixture(params=["sqlite", POSTGRES, PARTITIONS])
def layout(request):
    return request.param


@pytest.fixture
def play(face, layout, path, request):
    """Return a decorator that runs a story on a server with six events, which the listener `old` has handled."""
    model = SqliteModel(path) if layout == "sqlite" else PostgresModel(request.getfixturevalue("dsn"))
    options = {"partitions": 3, "key": lambda event: event.number} if layout == "partitions" else {}
    service = Service(face, model, options)

    async def main(story):
        async with service.on_new_server():
            await service.append(new_events(6))
            await service.deploy("old")
            await story(service)

    return lambda story: face.run(main(story))


SIX = [0, 1, 2, 3, 4, 5]


# --- renamed listeners


def test_a_renamed_read_model_stops_at_each_start_until_its_checkpoint_is_renamed(play):
    @play
    async def _(service):
        await service.append(new_events(1))
        for options in {}, {"start": START}, {"start": 2, "batch": 9}, {"adds_to": {"old": ["seen"]}}:
            message = await service.refused(WROTE, "new", **options)
        assert (service.rows(), "name=" in message) == (SIX, False)
        assert ":first-pass" not in service.command()
        service.command(re.search(r"`trio-extreme listeners (.*?)`", message)[1], "--yes")
        await service.deploy("new")
        assert (service.rows(), service.records()) == ([*SIX, 6], {})


def test_a_restart_does_not_end_the_check(face, play):
    async def handle(event, db):
        db.defer(f"INSERT INTO {'seen' if event.number == 5 else 'fresh'} VALUES ({event.number})")  # noqa: S608

    @play
    async def _(service):
        service.create("fresh")
        for _ in range(2):
            await service.refused(rf"to (public\.)?seen, {WROTE}", "new", face.function(handle))
        assert service.rows() == SIX
        service.model.query("DELETE FROM seen")
        await service.deploy("new", face.function(handle))
        assert (service.rows("fresh"), service.rows()) == (SIX[:5], [5])


@pytest.mark.parametrize("on_error", [Skip(), DeadLetter()], ids=str)
def test_a_duplicate_key_is_not_left_to_on_error(play, on_error):
    @play
    async def _(service):
        service.model.query("CREATE UNIQUE INDEX once ON seen (number)")
        await service.refused(WROTE, "new", on_error=on_error)


def test_a_renamed_mailer_stops_after_one_event_however_often_it_starts(play):
    @play
    async def _(service):
        for options in {"batch": 9}, {}, {"start": START}, {"start": END}:
            await service.refused(SILENT, "new", service.mailing(), **options)
        assert len(service.sent) == 1
        await service.append(new_events(1))
        service.command("rename old new --yes")
        await service.deploy("new", service.mailing())
        assert service.sent[1:] == [6]


def test_a_renamed_mailer_that_ignores_its_db_is_never_called(face, play):
    @play
    async def _(service):
        handlers = face.module.Handlers()
        handlers.otherwise(service.mailing_without_db())
        for handle in service.mailing_without_db(), handlers:
            await service.refused(SILENT, "new", handle)
        assert service.sent == []


@only(POSTGRES, PARTITIONS)
def test_a_mailer_stops_if_its_store_has_moved_to_a_schema_with_the_same_tables(play):
    @play
    async def _(service):
        service.model.query("CREATE SCHEMA blue")

        def moved():
            return {"checkpoints": PostgresModel(f"{service.model.dsn}?options=-csearch_path%3Dblue").store()}

        await service.refused(rf"schema 'public'.*{SILENT}", "old", service.mailing_without_db(), **moved())
        assert service.sent == []
        for _ in range(2):
            await service.refused(SILENT, "old", service.mailing(), **moved())
        await service.append(new_events(1))
        service.command("move old blue --yes")
        await service.deploy("old", service.mailing(), **moved())
        assert service.sent[1:] == [6]


@only("sqlite", PARTITIONS)
def test_a_start_that_skips_events_after_an_unused_checkpoint_is_reported(play, caplog):
    @play
    async def _(service):
        await service.deploy("in time", service.mailing(), start=END)
        service.command("remove 'in time' --yes")
        assert "skips the events" not in caplog.text
        await service.append(new_events(1))
        await service.deploy("late", service.mailing(), start=END)
        assert re.search(r"'late' has no checkpoint.*'old'.*skips the events after 5", caplog.text)


# --- new listeners


def test_a_new_read_model_starts_beside_an_unused_checkpoint(face, play):
    @play
    async def _(service):
        service.create("fresh")
        await service.deploy("new", service.inserting("fresh"), batch=4)
        await service.append(new_events(1))
        await service.deploy("new", service.inserting("fresh"))
        await service.append(new_events(1))
        await service.deploy("new", service.inserting("fresh", "seen"))
        assert (service.rows("fresh"), service.rows(), service.records()) == ([*SIX, 6, 7], [*SIX, 7], {})


def test_events_without_a_function_and_failed_calls_do_not_count_as_the_first_call(face, play):
    async def insert(event, db):
        if event.number == 6:
            raise KeyError
        db.defer(f"INSERT INTO fresh VALUES ({event.number})")  # noqa: S608 - a number

    @play
    async def _(service):
        await service.append([NewEvent("Paid") for _ in range(3)])
        await service.deploy("old")
        handlers = face.module.Handlers()
        handlers.on("Paid")(face.function(insert))
        for name, on_error in ("skipping", Skip()), ("queueing", DeadLetter()):
            service.model.query("DROP TABLE IF EXISTS fresh")
            service.create("fresh")
            await service.deploy(name, handlers, on_error=on_error, batch=5)
            assert set(service.rows("fresh")) <= {7, 8}


def test_a_shared_table_is_declared_as_the_error_says_for_one_name(play):
    @play
    async def _(service):
        service.create("audit", 9)
        adds_to = adds_to_in(await service.refused(WROTE, "new", service.inserting("audit")))
        await service.refused(r"to (public\.)?seen,", "new", service.inserting("audit", "seen"), adds_to=adds_to)
        await service.deploy("new", service.inserting("audit"), adds_to=adds_to)
        await service.refused(WROTE, "newer", service.inserting("audit"), adds_to=adds_to)
        assert service.rows("audit") == [*SIX, 9]
        await service.deploy("third", service.inserting("audit"), adds_to={"third": ["audit"]})


def test_a_new_listener_without_tables_is_declared_as_the_error_says(play):
    @play
    async def _(service):
        adds_to = adds_to_in(await service.refused(SILENT, "new", service.mailing()))
        await service.deploy("new", service.mailing(), adds_to=adds_to)
        assert sorted(service.sent) == SIX


def test_a_listener_starts_once_the_retired_checkpoint_is_removed(play):
    @play
    async def _(service):
        await service.refused(SILENT, "new", service.mailing())
        service.command("remove old --yes")
        await service.deploy("new", service.mailing())
        assert (sorted(service.sent), service.records()) == (SIX, {})


def test_a_rebuild_and_a_removal_end_the_check(face, play):
    async def keep_rows(db):
        pass

    @play
    async def _(service):
        await service.refused(SILENT, "removed", service.mailing())
        service.command("remove removed --yes")
        await service.refused(WROTE, "new")
        await face.do(service.listener("new", start=START).rebuild(face.function(keep_rows)))
        assert service.records() == {}
        await service.deploy("new")
        assert service.rows() == sorted(SIX * 2)


@only("sqlite", PARTITIONS)
def test_a_job_runs_listeners_without_tables_in_turn(play):
    @play
    async def _(service):
        service.command("remove old --yes")
        store = service.model.store()
        for name in "totals", "search":
            await service.deploy(name, service.mailing(), checkpoints=store)
        assert sorted(service.sent) == sorted(SIX * 2)


@only(POSTGRES, PARTITIONS)
def test_a_tenant_passes_over_the_events_of_others_and_shares_a_table(face, play):
    async def insert(event, db):
        if event.number > 3:
            db.defer(f"INSERT INTO seen VALUES ({event.number})")  # noqa: S608 - a number
            db.defer("INSERT INTO public.seen VALUES (9)")

    @play
    async def _(service):
        service.model.query("CREATE SCHEMA south")
        store = PostgresModel(f"{service.model.dsn}?options=-csearch_path%3Dsouth").store()
        await service.deploy("old", face.function(insert), checkpoints=store)
        assert service.rows("south.seen") == [4, 5]


@only(POSTGRES)
def test_a_schema_that_follows_another_server_is_no_sign(play):
    @play
    async def _(service):
        for schema, count in ("short", 2), ("long", 9):
            async with service.on_new_server():
                await service.append(new_events(count))
                await service.deploy("old", service.mailing(), checkpoints=service.model.store(schema=schema))
        assert len(service.sent) == 11


@only("sqlite")
def test_the_rows_of_setup_and_of_an_empty_search_index_do_not_count(face, play, path):
    setup = """
        CREATE TABLE IF NOT EXISTS totals (id INTEGER PRIMARY KEY, number INTEGER);
        INSERT OR IGNORE INTO totals VALUES (1, 0); CREATE VIRTUAL TABLE IF NOT EXISTS search USING fts5 (number)
    """

    def running(statement):
        async def handle(event, db):
            db.defer(statement)

        return {"handle": face.function(handle), "checkpoints": SqliteCheckpoints(path, setup=setup)}

    @play
    async def _(service):
        for index, statement in enumerate(["UPDATE totals SET number = number + 1", "INSERT INTO search VALUES (1)"]):
            await service.deploy(f"new {index}", **running(statement))
            await service.refused(WROTE, f"renamed {index}", **running(statement))
        assert (service.rows("totals"), len(service.rows("search"))) == ([6], 6)


@only(POSTGRES)
def test_a_mailer_leaves_a_version_as_the_upgrade_step_says(play):
    @play
    async def _(service):
        version = service.model.store(version=ReadModelVersion("sales", "1"))
        await service.deploy("mailer", service.mailing(), checkpoints=version, start=5)
        await service.append(new_events(1))
        service.command("move mailer public --yes", path="?options=-csearch_path%3Dsales_v1")
        await service.deploy("mailer", service.mailing(), start=END)
        assert service.sent == [5, 6]


# --- listeners without a name


def for_streams(prefix, **options):
    return {"stream": ALL, "filter": Filter.by_stream(prefix), "standby": True, **options}


@pytest.mark.parametrize("start", [None, END])
def test_a_second_service_without_a_name_stops_until_it_has_one(face, play, start):
    @play
    async def _(service):
        service.create("bills")
        first = service.listener(None, service.mailing(), **for_streams("people", start=start))
        second = {"handle": service.inserting("bills"), **for_streams("bill-", start=start)}
        async with face.block(face.module.run_listeners(first)):
            await face.do(first.catch_up())
            await service.refused("give this one a name= of its own", None, **second)
            async with face.block(face.module.run_listeners(named := service.listener("bills", **second))):
                await face.do(named.reached(await face.do(service.conn.append("bill-1", new_events(2)))))
        assert service.rows("bills") == [0, 1]


@only("sqlite")
def test_a_standby_notices_the_other_service_after_both_have_started(face, play):
    @play
    async def _(service):
        first = service.listener(None, service.mailing(), paused=True, **for_streams("people"))
        second = service.listener(None, service.mailing(), **for_streams("bill-"))
        async with face.block(face.module.run_listeners(first)):
            with pytest.raises(CheckpointError, match="give this one a name= of its own"):  # noqa: PT012 - its block
                async with face.block(face.module.run_listeners(second)) as running:
                    first.resume()
                    await face.do(running.wait())


@only("sqlite")
def test_a_listener_without_a_name_can_change_its_filter(play):
    @play
    async def _(service):
        for prefix in "people", "peo", "people":
            await service.deploy(None, service.mailing(), **for_streams(prefix))
        await service.refused(r"pass name='\$all'", None, service.mailing(), **for_streams("bill-"))
        await service.deploy("$all", service.mailing(), **for_streams("bill-"))
        assert service.sent == SIX


# --- stores without tables


@only("sqlite")
@pytest.mark.parametrize("collects", [True, False])
def test_the_garbage_collector_does_not_decide(face, play, tmp_path, collects):
    async def send(event):
        pass

    def in_file():
        return {"handle": face.function(send), "checkpoints": FileCheckpoints(tmp_path / "checkpoints.json")}

    @play
    async def _(service):
        await service.deploy("first", **in_file())
        message = await service.refused("'first', which this program does not use", "second", start=START, **in_file())
        await service.deploy("second", adds_to=adds_to_in(message), **in_file())
        for name in "first", "second":
            service.listener(name, **in_file())
        if collects:
            gc.collect()
        await service.deploy("third", **in_file())


@only("sqlite")
def test_unusable_declarations_are_rejected(play):
    @play
    async def _(service):
        for adds_to in ["seen"], {"new": "seen"}, {"new": [1]}, {1: []}:
            with pytest.raises(InvalidArgument, match=r"adds_to must be .* such as \{'new': \['audit'\]\}"):
                service.listener("new", adds_to=adds_to)
        with pytest.raises(InvalidArgument, match="MemoryCheckpoints has no tables"):
            service.listener("new", checkpoints=MemoryCheckpoints(), adds_to={"new": ["seen"]})


@only("sqlite")
def test_a_record_of_a_newer_release_is_not_ignored(play):
    @play
    async def _(service):
        service.model.query("""INSERT INTO trio_extreme_checkpoints VALUES ('old:first-pass', '{"format": 2}')""")
        await service.refused("from a newer release", "old")
