import subprocess
import sys

import pytest

pytest.importorskip("aiosqlite", reason="it is in the dependency group `frameworks`")

from benchmarks.live_loops import SIDES, Run, Work, new_order
from benchmarks.publish import ROOT
from benchmarks.read_models import running_node
from benchmarks.rebuilds import in_sqlite
from trio_extreme import blocking

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def url():
    with running_node() as url:
        yield url


@pytest.mark.parametrize("work", [Work("single", "execute", 14), Work("batches", "defer", 14, statements=3, batch=2)])
def test_each_side_writes_the_same_rows(url, work, tmp_path):
    with blocking.open_connection(url) as conn:
        conn.append(work.title, [new_order(number) for number in range(15)])
    for side in SIDES.values():
        run = Run(url, work.title, in_sqlite(tmp_path / "sales.db"), work)
        run.create_tables()
        side(run)
        run.check_rows()
        assert len(run.times.clock) == 1


def rows_of(table):
    command = [sys.executable, "-m", "benchmarks.live_listeners", table, "--rounds=1"]
    return [line.split(b"|")[1:-1] for line in subprocess.check_output(command, cwd=ROOT).splitlines()[2:]]


@pytest.mark.postgres
@pytest.mark.long
def test_the_relay_counts_the_round_trips_of_the_loop():
    # BEGIN, each statement, the move of the checkpoint, and COMMIT.
    assert [float(row[-1]) for row in rows_of("distant")] == [4] * 3 + [6] * 3 + [4] * 6


@pytest.mark.postgres
@pytest.mark.long
def test_the_table_of_local_databases_is_printed():
    assert len(rows_of("local")) == 24
