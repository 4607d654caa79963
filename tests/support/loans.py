"""A library whose loans have named deadlines, and a clock that the test sets."""

from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest
import trio

import trio_extreme
from tests.support.database_clock import jumping_between_statements
from tests.support.helpers import problem_of
from tests.support.postgres import query
from tests.support.read_models import SqliteModel
from trio_extreme import EventTypes, Filter, PostgresCheckpoints, SqliteCheckpoints, run_listeners
from trio_extreme.embedded import run_inline

START = datetime(2031, 3, 1, 9, tzinfo=UTC)
HOUR, DAY = timedelta(hours=1), timedelta(days=1)


@dataclass
class Planned:
    what: str
    at: datetime


@dataclass
class Dropped:
    what: str


@dataclass
class Fired:
    what: str
    at: datetime


TYPES = EventTypes(Planned, Dropped, Fired)


def evolve(state, event):
    others = {what: at for what, at in state.items() if what != event.what}
    return others | {event.what: event.at} if isinstance(event, Planned) else others


def due(state):
    return min(state.values(), default=None)


def decide(state, now):
    return [Fired(min(state, key=state.get), now)]


def make_loans(conn, api=trio_extreme, **options):
    return api.Aggregates(conn, TYPES, initial=dict, evolve=evolve, **options)


def make_deadlines(loans, store, api=trio_extreme, prefix="loan-", **options):
    options = {"due": due, "decide": decide, "name": "loans", "standby": True} | options
    return api.Deadlines(loans, prefix, checkpoints=store, **options)


def describe(events):
    """Return a sorted list with an item such as "1 return" for each event."""
    return sorted(f"{event.stream.removeprefix('loan-')} {event.json()['what']}" for event in events)


class Library:
    def __init__(self, conn, folder, dsn):
        self.conn, self.folder, self.dsn = conn, folder, dsn
        self.time = START
        #: The loan of each read of a stream, after `note_reads`.
        self.reads = []

    def store(self, other=""):
        """Return a new object for the database, or for a second one."""
        if self.dsn:
            return PostgresCheckpoints(self.dsn, schema=other or None)
        return SqliteCheckpoints(self.folder / f"loans{other}.db", run_sync=run_inline)

    def query(self, sql):
        return query(self.dsn, sql) if self.dsn else SqliteModel(self.folder / "loans.db").query(sql)

    def deadlines(self, loans=None, store=None, **options):
        options.setdefault("now", lambda: self.time)
        return make_deadlines(loans or make_loans(self.conn), store or self.store(), **options)

    def running(self, **options):
        return run_listeners(self.deadlines(**options))

    async def run_once(self, **options):
        async with self.running(**options) as running:
            await running.settle()
            return problem_of(running)

    async def write(self, loan, *events, **options):
        return await make_loans(self.conn).decide(f"loan-{loan}", lambda _: events, **options)

    async def plan(self, loan, after, what="return", **options):
        return await self.write(loan, Planned(what, START + after), **options)

    async def fired(self):
        return describe([event async for event in self.conn.read_all(filter=Filter.by_type("Fired"))])

    async def skip_to(self, after, running):
        self.time = START + after
        await running.settle()

    async def expect(self, *wanted, after=3):
        """Let the service work by itself for some seconds, and compare the events."""
        await trio.sleep(after)
        assert await self.fired() == sorted(wanted)

    async def states(self):
        return {entry.stream.removeprefix("loan-"): entry.state for entry in await self.deadlines().entries()}

    def note_reads(self, monkeypatch):
        read_stream = type(self.conn).read_stream

        def note(conn, stream, **options):
            self.reads.append(stream.removeprefix("loan-"))
            return read_stream(conn, stream, **options)

        monkeypatch.setattr(type(self.conn), "read_stream", note)


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.postgres)])
def database(request):
    """The address of PostgreSQL, or None for SQLite."""
    return request.getfixturevalue("dsn") if request.param == "postgres" else None


@asynccontextmanager
async def keeping_time(database, clock, monkeypatch):
    if database:
        clock.autojump_threshold = float("inf")
    try:
        async with jumping_between_statements(clock, monkeypatch) if database else nullcontext():
            yield
    finally:
        clock.autojump_threshold = 0


@pytest.fixture
async def library(conn, database, tmp_path, autojump_clock, monkeypatch):
    async with keeping_time(database, autojump_clock, monkeypatch):
        with trio.fail_after(3000):
            yield Library(conn, tmp_path, database)


in_sqlite = pytest.mark.parametrize("database", [None], ids=["sqlite"])
