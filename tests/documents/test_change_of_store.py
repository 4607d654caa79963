"""Which changes of a listener's store keep its checkpoint, as postgres.md and renaming.md say."""

import pytest

from tests.support.drivers import DRIVERS, replicas
from tests.support.helpers import new_events
from tests.support.postgres import dsn, postgres, query
from trio_extreme import END, START, ListenerState, PostgresCheckpoints, SqliteCheckpoints, blocking

__all__ = ["dsn", "postgres"]

pytestmark = [pytest.mark.slow, pytest.mark.postgres]


@pytest.fixture
def append(event_store_server):
    with blocking.open_connection(event_store_server.settings) as conn:
        yield lambda: conn.append("people", new_events(1)).last


@pytest.fixture
def start(event_store_server, dsn):
    query(dsn, "CREATE TABLE seen (number INTEGER)")
    with replicas(DRIVERS["own-blocking"], event_store_server.settings, dsn) as start:
        yield start


def test_the_three_stores_for_postgres_take_over_from_each_other(start, append, dsn):
    old = start(standby=True)
    old.until_at(append())
    for name in ["psycopg", "django", "own-blocking"]:
        new = start(driver=DRIVERS[name], standby=True)
        new.until_in(ListenerState.WAITING)
        old.until_at(append())
        old.stop()
        new.until_at(append())
        old = new
    assert query(dsn, "TABLE seen ORDER BY 1") == [(number,) for number in range(7)]


@pytest.mark.parametrize("change", ["schema", "database"])
@pytest.mark.parametrize(("first", "expected"), [(START, [0, 1, 2]), (END, [2])], ids=["START", "END"])
def test_in_another_place_a_listener_begins_at_its_start(start, append, dsn, tmp_path, *, change, first, expected):
    async def note(event, _db):
        handled.append(event.number)

    handled = []
    old = start()
    old.until_at(append())
    old.stop()
    unhandled = append()
    store = PostgresCheckpoints(dsn, schema="blue") if change == "schema" else SqliteCheckpoints(tmp_path / "new.db")
    options = {}
    if (change, first) == ("schema", START):
        # It looks like a mailer whose store has moved, until the program declares it as new.
        assert "pass adds_to={'people': []}" in str(start(note, store=store, start=first).until_failed())
        assert len(handled) <= 1
        options = {"adds_to": {"people": []}}
    new = start(note, store=store, start=first, **options)
    new.until_at(unhandled)
    new.until_at(append())
    assert handled == expected
