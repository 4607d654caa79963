from statistics import median

import pytest

from benchmarks.read_models import APIS, in_postgres, in_sqlite, measure
from tests.support.postgres import dsn, postgres  # noqa: F401 - fixtures


@pytest.mark.slow
def test_the_benchmark_runs(tmp_path):
    results = measure(in_sqlite(tmp_path / "counts.db"), 100, 1)
    assert [len(pairs) for pairs in results.values()] == [1] * 6


@pytest.mark.postgres
@pytest.mark.long
def test_a_rebuild_costs_about_as_much_as_a_plain_loop(dsn):  # noqa: F811 - a fixture
    results = measure(in_postgres(dsn), 5000, 3)
    ratios = {way: median(ours / plain for ours, plain in pairs) for way, pairs in results.items()}
    assert max(ratios[api, "defer"] for api in APIS) <= 1.2
    assert ratios["asyncio", "execute"] <= 6
