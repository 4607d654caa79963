"""Days of a group whose events share ids and have mixed sizes: deploys and changes of the window lose no event."""

import pytest

from tests.simulation.shared_ids import simulate_shared_ids
from tests.support.simulated_days import run_days

pytestmark = pytest.mark.slow

FEW = [*range(8), 13, 85, 360, 461]
"""13, 85 and 360 lost the events of a consumer's last round trip, and 461 those of a join that came late."""


@pytest.mark.parametrize("seeds", [FEW, pytest.param(range(150), marks=pytest.mark.long)], ids=len)
def test_no_event_is_lost(seeds):
    counts = run_days(simulate_shared_ids, seeds)
    assert all(counts[name] > len(seeds) / 4 for name in ("shared ids", "large events", "stops", "late joins"))


def test_a_consumer_that_returns_its_events_unchecked_is_found(monkeypatch):
    monkeypatch.setattr("trio_extreme.reading.returned_events.ReturnedEvents.add", lambda *_: None)
    assert any("nobody has handled" in each for seed in FEW for each in simulate_shared_ids(seed).problems)
