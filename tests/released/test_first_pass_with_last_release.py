"""Release 0.15.0 continues a listener whose check for a rename is unfinished, and today's package takes it back."""

import subprocess
import sys

import pytest

from tests.released.programs import ROOT, extract
from tests.support.helpers import new_events
from tests.support.postgres import dsn, postgres
from tests.support.read_models import PostgresModel, SqliteModel
from trio_extreme import blocking
from trio_extreme.testing import serve_event_store

__all__ = ["dsn", "postgres"]

pytestmark = pytest.mark.slow

PROGRAM = """
import sys
from trio_extreme import STOP, PostgresCheckpoints, SqliteCheckpoints, blocking

url, place, name, stop_at = sys.argv[1:]
kind = PostgresCheckpoints if "://" in place else SqliteCheckpoints
store = kind(place, setup=f"CREATE TABLE IF NOT EXISTS {name} (number INTEGER)")

def handle(event, db):
    db.defer(f"INSERT INTO {name} VALUES ({event.number})")
    return STOP if event.number == int(stop_at) else None

with blocking.open_connection(url) as conn:
    blocking.Listener(conn, "orders", handle, checkpoints=store, name=name).run()
"""
RECORDS = "SELECT name FROM trio_extreme_checkpoints WHERE name NOT IN ('retired', 'billing')"


@pytest.mark.parametrize("database", ["sqlite", pytest.param("postgres", marks=pytest.mark.postgres)])
def test_each_release_continues_where_the_other_has_stopped(database, tmp_path, request):
    def run(package, *arguments):
        done = subprocess.run([sys.executable, *arguments], cwd=package, capture_output=True, check=False)
        assert done.returncode == 0, done.stderr

    def listen(package, name, stop_at):
        run(package, "-c", PROGRAM, server.connection_string, place, name, str(stop_at))

    old = tmp_path / "release"
    old.mkdir()
    extract("0.15.0", ["trio_extreme"], old)
    place = request.getfixturevalue("dsn") if database == "postgres" else str(tmp_path / "shop.db")
    model = PostgresModel(place) if database == "postgres" else SqliteModel(place)
    with serve_event_store(version="26.1") as server, blocking.open_connection(server.settings) as conn:
        conn.append("orders", new_events(9))
        listen(old, "retired", 6)
        listen(ROOT, "billing", 2)
        assert model.query(RECORDS) == [("billing:first-pass",)]
        listen(old, "billing", 4)
        run(old, "-m", "trio_extreme", "listeners", f"--{database}", place)
        listen(ROOT, "billing", 8)
    assert model.query("SELECT number FROM billing ORDER BY 1") == [(number,) for number in range(8)]
    assert model.query(RECORDS) == []
