"""The workloads of the sweep. Each replica is a forked process."""

import asyncio
import multiprocessing
from contextlib import suppress

import django
import trio
from django.conf import settings
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

import trio_extreme as te
from tests.checkpoints.stalls.scenarios import BEFORE, TIMEOUT
from trio_extreme import aio, blocking
from trio_extreme.checkpoints.django import DjangoCheckpoints
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints

SETUP = """
    CREATE TABLE IF NOT EXISTS lines (listener text, event integer, patches integer DEFAULT 0);
    CREATE INDEX IF NOT EXISTS lines_by_event ON lines (event);
    CREATE TABLE IF NOT EXISTS totals (id integer PRIMARY KEY, many integer);
    INSERT INTO totals VALUES (0, 0), (1, 0) ON CONFLICT DO NOTHING;
"""
ADD = "INSERT INTO lines VALUES (%s, %s)"
COUNT = "UPDATE totals SET many = many + 1 WHERE id = %s"
CHECK = """
    SELECT count(*), count(DISTINCT (listener, event)), (SELECT sum(many) FROM totals), coalesce(sum(patches), 0)
    FROM lines
"""
VERSION = te.ReadModelVersion("model", "1")

fork = multiprocessing.get_context("fork")


def in_pipeline(connection, row):
    with connection.pipeline():
        connection.execute(ADD + " RETURNING 1", row).fetchall()
        connection.execute("SELECT 1")


def by_copy(connection, row):
    with connection.cursor().copy("COPY lines (listener, event) FROM STDIN") as copy:
        copy.write_row(row)


def make_handler(workload, name):
    failing = {BEFORE - 3} if workload == "dead_letters" else set()

    async def handle(events, db):
        for event in events if workload == "batch" else [events]:
            row = [name, event.number]
            db.defer(COUNT, [event.number % 2])
            if event.number in failing:
                failing.clear()
                await db.execute("SELECT 1 / %s", [0])
            elif workload == "execute":
                await db.execute(ADD, row)
            elif workload in ("run", "copy"):
                await db.run(in_pipeline if workload == "run" else by_copy, row)
            else:
                db.defer(ADD, row)

    return handle


async def clear(db):
    await db.execute("DELETE FROM lines WHERE event >= %s", [0])
    await db.execute("UPDATE totals SET many = %s", [0])


async def patch(event, db):
    await db.execute("UPDATE lines SET patches = patches + 1 WHERE event = %s", [event.number])


class Replica:
    """A process that waits for `go`. The one with `has_task` also calls `rebuild` or `patch`."""

    def __init__(self, workload, node, stream, port, database, *, has_task):
        self.node = node
        self.workload = workload
        self.stream = stream
        self.port = port
        self.database = database
        self.address = f"://shop@127.0.0.1:{port}/{database}"
        self.go = fork.Event()
        self.started = fork.Event()
        self.task_is_due = fork.Event()
        if has_task and workload in ("rebuild", "patch", "lock_timeout"):
            self.task_is_due.set()
        self.process = fork.Process(target=self.run)
        self.process.start()

    def run(self):
        self.go.wait()
        if self.workload == "asyncpg":
            asyncio.run(self.with_asyncpg())
        elif self.workload in ("sqlalchemy", "django"):
            self.run_blocking(*getattr(self, f"with_{self.workload}")())
        else:
            trio.run(self.with_psycopg)

    def listener(self, api, conn, store, handle, name="a", **options):
        return api.Listener(conn, self.stream, handle, checkpoints=store, name=name, standby=True, **options)

    async def with_psycopg(self):
        workload = self.workload
        configure = "SET lock_timeout = 200" * (workload == "lock_timeout")
        version = VERSION if workload == "version" else None
        store = te.PostgresCheckpoints(
            "postgresql" + self.address, setup=SETUP, configure=configure, version=version, timeout=TIMEOUT
        )
        options = {
            "batch": {"batch": 6},
            "partitions": {"partitions": 4, "concurrency": 2, "key": lambda event: event.number},
            "dead_letters": {"on_error": te.DeadLetter()},
        }.get(workload, {})
        async with te.open_connection(self.node) as conn:
            listeners = [
                self.listener(te, conn, store, make_handler(workload, name), name, **options)
                for name in names_of(workload)
            ]
            async with te.run_listeners(*listeners) as running:
                self.started.set()
                if self.task_is_due.is_set():
                    first = listeners[0]
                    await first.reached(BEFORE - 1)
                    with suppress(te.CheckpointError):
                        await (first.patch(patch, atomic=True) if workload == "patch" else first.rebuild(clear))
                    self.task_is_due.clear()
                await running.wait()

    async def with_asyncpg(self):

        async def handle(event, db):
            await db.run_sync(lambda session: handle_with_sqlalchemy(event, session))

        store = SqlAlchemyCheckpoints(create_async_engine("postgresql+asyncpg" + self.address), timeout=TIMEOUT)
        async with (
            aio.open_connection(self.node) as conn,
            aio.run_listeners(self.listener(aio, conn, store, handle)) as running,
        ):
            self.started.set()
            await running.wait()

    def with_sqlalchemy(self):

        engine = create_engine("postgresql+psycopg" + self.address)
        return SqlAlchemyCheckpoints(engine, timeout=TIMEOUT), handle_with_sqlalchemy

    def with_django(self):

        def handle(event, db):
            with db.cursor() as cursor:
                cursor.execute(COUNT, [event.number % 2])
                cursor.executemany(ADD, [["a", event.number]])

        address = {"HOST": "127.0.0.1", "PORT": self.port, "USER": "shop", "NAME": self.database}
        settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **address}})
        django.setup()
        return DjangoCheckpoints(timeout=TIMEOUT), handle

    def run_blocking(self, store, handle):
        with (
            blocking.open_connection(self.node) as conn,
            blocking.run_listeners(self.listener(blocking, conn, store, handle)) as running,
        ):
            self.started.set()
            running.wait()

    def kill(self):
        self.process.kill()
        self.process.join()


def handle_with_sqlalchemy(event, db):

    db.execute(text(COUNT % ":id"), [{"id": event.number % 2}, {"id": -1}])
    db.execute(text(ADD % ("'a'", ":event")), {"event": event.number})


def names_of(workload):
    return ["a", "b"] if workload == "shared" else ["a"]
