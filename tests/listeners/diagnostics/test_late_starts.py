"""The messages about `start` lead to the right data, and never tell a mailer to send everything again."""

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.listening import listen
from tests.support.read_models import until
from trio_extreme import (
    ALL,
    END,
    START,
    InvalidArgument,
    Position,
    PostgresCheckpoints,
    ReadModelVersion,
    SqliteCheckpoints,
    open_connection,
    run_listeners,
)
from trio_extreme.checkpoints.threads import run_inline
from trio_extreme.embedded import open_node
from trio_extreme.listeners.partitions.layout_changes import store_start

pytestmark = pytest.mark.versions("23.10", "26.1")


@pytest.fixture
async def live_conn(version):
    """A connection on the real clock, which PostgreSQL needs."""
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        yield conn


@pytest.fixture
def sqlite(path):
    return SqliteCheckpoints(path, run_sync=run_inline)


@pytest.fixture
def clear(seen):
    async def clear(db):
        seen.checkpoints.clear()

    return clear


def late_starts(caplog):
    return [each.getMessage() for each in caplog.records if getattr(each, "trio_extreme_code", None) == "late-start"]


async def work(listener):
    async with run_listeners(listener):
        await listener.catch_up()


async def test_a_rebuild_from_a_later_start_warns_and_its_remedy_works(conn, seen, clear, caplog, sqlite):
    await conn.append("people", new_events(5))
    late = listen(conn, seen, checkpoints=sqlite, start=3)
    await work(late)
    assert late_starts(caplog) == []
    await late.rebuild(clear)
    await work(late)
    assert seen.checkpoints == [3, 4]
    complete = listen(conn, seen, checkpoints=sqlite)
    await complete.rebuild(clear)
    await work(complete)
    assert seen.checkpoints == [0, 1, 2, 3, 4]
    (warning,) = late_starts(caplog)
    assert "the rebuild of listener 'people' begins at start=3" in warning


@pytest.mark.parametrize(
    ("stream", "start", "warnings"),
    [("people", START, 0), ("people", 0, 0), ("people", 1, 1), (ALL, Position(0, 0), 0), (ALL, Position(9, 9), 1)],
)
async def test_only_a_start_after_the_beginning_is_late(conn, seen, clear, caplog, sqlite, *, stream, start, warnings):
    await listen(conn, seen, stream, checkpoints=sqlite, start=start).rebuild(clear)
    assert len(late_starts(caplog)) == warnings


async def test_a_rebuild_that_fails_does_not_warn(conn, seen, caplog, sqlite):
    async def fail(db):
        raise KeyError

    with pytest.raises(KeyError):
        await listen(conn, seen, checkpoints=sqlite, start=3).rebuild(fail)
    assert late_starts(caplog) == []


@pytest.mark.postgres
@pytest.mark.slow
@pytest.mark.parametrize(("options", "shown"), [({"start": 3}, "3"), ({"start": 2, "partitions": 2}, "2")])
async def test_a_new_version_with_a_later_start_warns_once(live_conn, dsn, seen, clear, caplog, *, options, shown):
    def listener(version, **options):
        return listen(live_conn, seen, checkpoints=PostgresCheckpoints(dsn, version=version), **options)

    await live_conn.append("people", new_events(5))
    await work(listener(None, **options))
    for _ in range(2):
        await work(listener(ReadModelVersion("people", "1"), **options))
    complete = listener(ReadModelVersion("people", "1"), **options | {"start": START})
    await complete.rebuild(clear)
    await work(complete)
    assert seen.checkpoints == [0, 1, 2, 3, 4]
    await work(listener(ReadModelVersion("people", "2")))
    (warning,) = late_starts(caplog)
    assert f"the new version of listener 'people' begins at start={shown}," in warning


@pytest.mark.postgres
@pytest.mark.slow
async def test_only_the_replica_that_stores_the_start_warns(live_conn, dsn, seen, caplog, monkeypatch):
    async def store_together(*arguments):
        arrivals.append(arguments)
        await until(lambda: len(arrivals) >= 3)
        return await store_start(*arguments)

    arrivals = []
    monkeypatch.setattr("trio_extreme.listeners.partitions.replica.store_start", store_together)
    await live_conn.append("people", new_events(5))
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            store = PostgresCheckpoints(dsn, version=ReadModelVersion("people", "1"))
            nursery.start_soon(work, listen(live_conn, seen, checkpoints=store, partitions=2, start=3))
    assert (seen.checkpoints, len(late_starts(caplog))) == ([3, 4], 1)


async def test_the_refusal_to_rebuild_from_the_end_warns_of_side_effects(conn, seen, clear, sqlite):
    with pytest.raises(InvalidArgument, match="repeats all side effects"):
        await listen(conn, seen, checkpoints=sqlite, start=END).rebuild(clear)
