"""Every API and every SQL store, on the real clock, and with replicas and databases that die."""

import json
import re
import sqlite3
import time
from contextlib import ExitStack, closing
from textwrap import indent

import pytest
from freezegun import freeze_time

from tests.bridge.conftest import face, server
from tests.support.bridge_apis import AIO, BLOCKING, in_face, wait_until
from tests.support.drivers import DRIVERS, MYSQL_DRIVERS, Alchemy, Django
from tests.support.example_processes import running
from tests.support.loans import (
    DAY,
    HOUR,
    START,
    TYPES,
    Planned,
    describe,
    due,
    make_deadlines,
    make_loans,
    problem_of,
)
from tests.support.mariadb import mariadb, mariadb_server
from tests.support.pages import read_page
from tests.support.postgres import query
from tests.support.versions import add_role
from trio_extreme import (
    ANY,
    CheckpointError,
    Filter,
    InvalidArgument,
    NewAppend,
    PostgresCheckpoints,
    SqliteCheckpoints,
    aio,
    blocking,
)

__all__ = ["add_role", "face", "mariadb", "mariadb_server", "server"]

pytestmark = pytest.mark.versions("26.1")


@pytest.fixture
def conn(server):
    with blocking.open_connection(server.settings) as opened:
        yield opened


def plan(conn, deadlines):
    events = {loan: TYPES.encode(Planned("return", START + after)) for loan, after in deadlines.items()}
    conn.append_many([NewAppend(f"loan-{loan}", event, ANY) for loan, event in events.items()])


def fired(conn):
    return describe(conn.read_all(filter=Filter.by_type("Fired")))


def store_at(database, folder):
    return PostgresCheckpoints(database) if database else SqliteCheckpoints(folder / "loans.db")


@in_face
async def test_a_test_skips_a_day_in_one_line(face, server, tmp_path):
    api = face.module
    with freeze_time(START, real_asyncio=face is AIO) as clock:
        async with face.block(api.open_connection(server.settings)) as conn:
            loans = make_loans(conn, api, metadata=lambda: {"release": 7})
            deadlines = make_deadlines(loans, SqliteCheckpoints(tmp_path / "loans.db"), api)
            async with face.block(api.run_listeners(deadlines)) as service:
                await face.do(loans.decide("loan-1", lambda _: [Planned("return", START + DAY)]))
                await face.do(service.settle())
                assert await face.do(conn.last_number("loan-1")) == 0
                clock.tick(DAY)
                await face.do(service.settle())
                event = await face.do(conn.read_event("loan-1", 1))
    assert (event.type, json.loads(event.metadata)["release"]) == ("Fired", 7)


def test_the_manuals_test_skips_a_day_on_trio(server, conn, tmp_path):
    page = read_page("timers")
    definitions = re.findall(r"```python\n(.*?)\nasync with", page, re.DOTALL)[0]
    (test,) = re.findall(r"```py\n(.*?)```", page, re.DOTALL)
    body = indent(f"{definitions}\n{test}", "  ")
    main = f"async def main():\n async with trio_extreme.open_connection(sys.argv[1]) as conn:\n{body}"
    (tmp_path / "skipping.py").write_text(f"import sys, trio, trio_extreme\n{main}\ntrio.run(main)", "utf-8")
    with running(tmp_path, {}, "skipping", server.connection_string) as process:
        assert process.process.wait(60) == 0, process.log
    assert [event.type for event in conn.read_stream("invoice-1")] == ["Issued", "ReminderDue"]


def test_the_aggregates_must_be_of_the_same_api(conn, tmp_path):
    with pytest.raises(InvalidArgument, match=r"aggregates must come from trio_extreme\.aio\.Aggregates"):
        make_deadlines(make_loans(conn, blocking), SqliteCheckpoints(tmp_path / "loans.db"), aio)


STORES = [
    *(pytest.param(each, "dsn", id=name, marks=pytest.mark.postgres) for name, each in DRIVERS.items()),
    *(
        pytest.param(each, "mariadb", id=f"mysql-{name}", marks=pytest.mark.postgres)
        for name, each in MYSQL_DRIVERS.items()
    ),
    pytest.param(Alchemy(AIO, "aiosqlite"), "tmp_path", id="aiosqlite"),
    pytest.param(Alchemy(BLOCKING, "pysqlite"), "tmp_path", id="pysqlite"),
    pytest.param(Django(), "tmp_path", id="sqlite-django"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("driver", "fixture"), STORES)
def test_two_releases_overlap_in_each_store(driver, fixture, request, server, conn):
    """Outside PostgreSQL, the stores of frameworks have no lock, so both replicas work."""
    place = request.getfixturevalue(fixture)
    address = f"sqlite:///{place}/loans.db" if fixture == "tmp_path" else getattr(place, "url", place)
    face, api, times = driver.face, driver.face.module, [START]
    plan(conn, {"old": -9 * DAY, "Old": -9 * DAY, "soon": HOUR, "later": 3 * HOUR, "ž": 9 * DAY})

    def release(opened, **options):
        return make_deadlines(make_loans(opened, api), driver.store(address), api, now=lambda: times[-1], **options)

    async def deploy():
        async with face.block(api.open_connection(server.settings)) as opened:
            new = release(opened)
            old = release(opened, due=lambda state: (at := due(state)) and at + HOUR)
            async with face.block(api.run_listeners(old)) as first:
                await face.do(first.settle())
                assert await face.do(new.fire_held(["loan-old"])) == await face.do(new.drop_held()) == 1
                async with face.block(api.run_listeners(new)):
                    times.append(START + 2 * HOUR)
                    while len(fired(conn)) < 2:
                        await face.sleep(0.05)
            async with face.block(api.run_listeners(new)) as second:
                times.append(START + 3 * HOUR)
                await face.do(second.settle())
                assert fired(conn) == ["later return", "old return", "soon return"]
                await face.do(new.rebuild())
                await face.do(second.settle())
                assert "1 held" in problem_of(second)
                return [(entry.stream, entry.due) for entry in await face.do(new.entries())]

    async def test(face):
        assert await deploy() == [("loan-Old", START - 9 * DAY), ("loan-ž", START + 9 * DAY)]

    in_face(test)(face=face)


@pytest.mark.postgres
def test_a_role_that_cannot_create_tables_follows_the_manual(conn, dsn, add_role):
    def follow(page, table):
        query(dsn, *re.findall(rf"```sql\n([^`]*CREATE TABLE people\.{table} [^`]*)```", read_page(page)))

    def settle():
        deadlines = make_deadlines(make_loans(conn, blocking), store, blocking, now=lambda: START)
        with blocking.run_listeners(deadlines) as service:
            service.settle()

    plan(conn, {1: -HOUR})
    store = PostgresCheckpoints(add_role("shop"), schema="people")
    follow("postgres", "trio_extreme_checkpoints")
    with pytest.raises(CheckpointError, match="needs the table trio_extreme_deadlines"):
        settle()
    follow("stored-formats", "trio_extreme_deadlines")
    settle()
    assert fired(conn) == ["1 return"]


@pytest.mark.slow
def test_a_lost_database_neither_ends_the_service_nor_skips_a_deadline(conn, database, tmp_path):
    times = [START]
    deadlines = make_deadlines(
        make_loans(conn, blocking), store_at(database, tmp_path), blocking, now=lambda: times[-1]
    )
    plan(conn, {1: HOUR})
    with blocking.run_listeners(deadlines) as service:
        service.settle()
        if database:
            others = "pid <> pg_backend_pid() AND backend_type = 'client backend'"
            for _ in range(8):
                query(database, f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others}")  # noqa: S608
                times.append(START + HOUR)
                # The service runs in another thread on the real clock, and needs time to reconnect.
                time.sleep(0.2)
        else:
            with closing(sqlite3.connect(tmp_path / "loans.db", isolation_level=None)) as db:
                db.execute("BEGIN EXCLUSIVE")
                times.append(START + HOUR)
                # The lock must last until the service, on the real clock, has tried to use the database.
                time.sleep(1.5)
        plan(conn, {2: HOUR})
        wait_until(lambda: fired(conn) == ["1 return", "2 return"])


@pytest.mark.slow
def test_replicas_that_are_killed_during_a_burst_fire_each_deadline_once(server, conn, database, tmp_path):
    count = 1500
    plan(conn, dict.fromkeys(range(count), HOUR) | {"later": 2 * HOUR})
    deadlines = make_deadlines(make_loans(conn, blocking), store_at(database, tmp_path), blocking, now=lambda: START)
    with blocking.run_listeners(deadlines) as service:
        service.settle()
    arguments = "tests.listeners.deadlines.replica", server.connection_string, database or str(tmp_path / "loans.db")
    with ExitStack() as stack, blocking.fail_after(100), conn.subscribe_all(filter=Filter.by_type("Fired")) as events:
        seen = 0
        for kill_at in 1, 300, 700:
            replica = stack.enter_context(running(tmp_path, {}, *arguments))
            while seen < kill_at:
                next(events)
                seen += 1
            replica.process.kill()
            replica.process.wait()
            assert "Traceback" not in replica.log
        assert len(fired(conn)) < count, "the last kill has missed the burst"
        stack.enter_context(running(tmp_path, {}, *arguments))
        wait_until(lambda: [entry.stream for entry in deadlines.entries()] == ["loan-later"])
    assert fired(conn) == sorted(f"{loan} return" for loan in range(count))
