"""0.15 runs `setup` at each login and keeps no record. Both releases work on one database, by the changelog's step."""

import subprocess
import sys

import pytest

from tests.released.programs import ROOT, extract
from tests.support.postgres import dsn, postgres
from tests.support.read_models import PostgresModel, SqliteModel
from tests.support.upgrade_steps import code_in_step

__all__ = ["dsn", "postgres"]

pytestmark = pytest.mark.slow

PROGRAM = """
import sys, trio, trio_extreme

kind, place, label = sys.argv[1:]
setup = f'''
    CREATE TABLE IF NOT EXISTS runs (label TEXT); INSERT INTO runs VALUES ('{label}');
    DROP VIEW IF EXISTS latest; CREATE VIEW latest AS SELECT '{label}' AS label
'''
trio.run(getattr(trio_extreme, kind)(place, setup=setup).load, "people")
"""


@pytest.mark.parametrize("kind", ["SqliteCheckpoints", pytest.param("PostgresCheckpoints", marks=pytest.mark.postgres)])
def test_an_upgrade_a_rollback_and_a_second_upgrade(kind, tmp_path, request):
    def start(package, label):
        subprocess.run([sys.executable, "-c", PROGRAM, kind, place, label], cwd=package, check=True)
        return model.query("SELECT label, (SELECT count(*) FROM runs) FROM latest")[0]

    is_postgres = kind == "PostgresCheckpoints"
    place = request.getfixturevalue("dsn") if is_postgres else str(tmp_path / "model.db")
    model = PostgresModel(place) if is_postgres else SqliteModel(place)
    extract("0.15.0", ["trio_extreme"], tmp_path)
    assert [start(tmp_path, "old"), start(ROOT, "new"), start(ROOT, "new")] == [("old", 1), ("new", 2), ("new", 2)]
    assert start(tmp_path, "old") == ("old", 3)
    step = code_in_step("0.15 runs another `setup`")
    model.query(*[code for code in step if code.startswith("COMMENT" if is_postgres else "DROP")])
    assert [start(ROOT, "new"), start(ROOT, "new")] == [("new", 4)] * 2
