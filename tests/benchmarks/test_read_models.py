import subprocess
import sys
from functools import partial
from statistics import median

import pytest

from benchmarks.publish import ROOT
from benchmarks.read_models import APIS, measure, ratios_of, running_node
from benchmarks.rebuilds import (
    Rebuild,
    in_postgres,
    in_sqlite,
    run_blocking_statements,
    run_listener,
    run_plain_loop,
)
from tests.support.postgres import dsn, postgres  # noqa: F401 - fixtures
from trio_extreme import aio


@pytest.fixture(scope="module")
def url():
    with running_node() as url:
        yield url


@pytest.mark.slow
def test_the_benchmark_runs(url, tmp_path):
    work = Rebuild(url, in_sqlite(tmp_path / "counts.db"), 100, tables=2, is_combined=True)
    listeners = [partial(run_listener, api, method) for api in APIS.values() for method in ("defer", "execute")]
    results = measure(work, 1, *listeners, run_plain_loop, run_blocking_statements)
    assert [len(times.processor) for times in results] == [1] * 8


@pytest.mark.postgres
@pytest.mark.long
def test_the_table_is_printed():
    command = [sys.executable, "-m", "benchmarks.read_models", "--events=100", "--rounds=1"]
    assert len(subprocess.check_output(command, cwd=ROOT).splitlines()) == 2 + 7


@pytest.mark.postgres
@pytest.mark.long
@pytest.mark.parametrize(
    ("api", "method", "baseline", "most"),
    [
        *[(api, "defer", run_blocking_statements, 1.2) for api in APIS.values()],
        (aio, "execute", run_blocking_statements, 6),
        (aio, "defer", run_plain_loop, 0.5),
    ],
)
def test_a_rebuild_keeps_its_cost(url, dsn, *, api, method, baseline, most):  # noqa: F811 - a fixture
    results = measure(Rebuild(url, in_postgres(dsn), 10_000), 3, partial(run_listener, api, method), baseline)
    assert median(ratios_of(*results)) <= most
