"""Days of recreated streams: subscriptions, listeners and commands miss no event."""

import pytest

from tests.simulation.recreations import simulate_recreations
from tests.support.simulated_days import run_days

pytestmark = pytest.mark.slow

FEW = range(10)


@pytest.mark.parametrize("seeds", [FEW, pytest.param(range(300), marks=pytest.mark.long)], ids=len)
def test_no_event_is_missed(seeds):
    counts = run_days(simulate_recreations, seeds)
    assert all(counts[name] > 3 * len(seeds) for name in ("recreations", "with skipped pushes", "cuts"))


@pytest.mark.parametrize(
    ("name", "problem"),
    [("reading.catch_up.GAP_TIMEOUT", "a consumer"), ("aggregates.loading.RECREATION_TIMEOUT", "a command")],
)
def test_a_client_that_believes_the_first_read_is_found(name, problem, monkeypatch):
    monkeypatch.setattr(f"trio_extreme.{name}", 0)
    assert any(problem in each for seed in FEW for each in simulate_recreations(seed).problems)
